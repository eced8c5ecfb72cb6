"""A worker's name and key pair."""

import base64
import contextlib
import enum
import fcntl
import hashlib
import os
import ssl
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from urllib.parse import quote

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.private_folder import private_folder
from shard_coordinator._support.secret_values import Secret, SecretBytes
from shard_coordinator.link.addresses import PORT_MAX, WorkerAddress
from shard_coordinator.network.tls_contexts import StandardContext

_WORKERS_MAX: Final = 4096
_NETWORK_NAMESPACE: Final = Path("/proc/self/ns/net")


class Purpose(bytes, enum.Enum):
    """What a proof of identity is for. It is valid for nothing else."""

    TLS_CALL = b"shard-coordinator worker link to "
    UNIX_CALL = b"shard-coordinator worker link on this machine to "
    RESPONSE = b"shard-coordinator worker link accepted from "


class WorkerNumber:
    """The lowest number that no live worker of the service holds on this machine.

    Servers do not number their workers. A file lock does, so a replacement gets the same name.
    """

    def __init__(self, service: str, numbers: range = range(_WORKERS_MAX)) -> None:
        self._prefix: Final = private_folder() / quote(service, safe="")
        self._file: int | None = None
        self._numbers: Final = numbers
        self.value = numbers.start - 1
        register_after_fork(self, WorkerNumber.close)
        self.advance()

    def advance(self) -> None:
        """Change to the next free number."""
        self.close()
        for number in range(self.value + 1, self._numbers.stop):
            if self._lock(number):
                return
        raise OSError(f"all numbers of {self._prefix} up to {self._numbers.stop - 1} are in use")

    def restore(self) -> None:
        """Lock the number again if its file was deleted, or a new worker would take it too."""
        with contextlib.suppress(OSError):
            if self._file is not None and os.fstat(self._file).st_nlink == 0:
                private_folder()
                self._lock(self.value)

    def _lock(self, number: int) -> bool:
        file = os.open(f"{self._prefix}+{number}", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(file)
            return False
        self.close()
        self._file, self.value = file, number
        return True

    def close(self) -> None:
        """Release the number."""
        file, self._file = self._file, None
        if file is not None:
            os.close(file)


def claim_port(host: str, lowest: int) -> WorkerNumber:
    """Return the first port from `lowest` on that no other worker of this machine has claimed.

    The worker's number is not enough, because each middleware of a process counts from 0. Trying
    ports until one opens would hide a clash with another program, and leave the firewall's range.
    """
    network = 0
    with contextlib.suppress(OSError):  # containers may share the lock files, but not their ports
        network = _NETWORK_NAMESPACE.stat().st_ino
    return WorkerNumber(f"port {network} {host}", range(lowest, PORT_MAX + 1))


class Credentials:
    """A key pair that lasts as long as this worker.

    The worker registers `wss://HOST:PORT#FINGERPRINT` as its address. The coordinator thereby
    vouches for the certificate, and the address contains no secret.
    """

    def __init__(self) -> None:
        self._key: Final = Ed25519PrivateKey.generate()
        name = x509.Name.from_rfc4514_string("CN=worker")
        self._certificate: Final = x509.CertificateBuilder(
            issuer_name=name,
            subject_name=name,
            public_key=self._key.public_key(),
            serial_number=1,
            not_valid_before=datetime(2000, 1, 1, tzinfo=UTC),
            not_valid_after=datetime(9999, 1, 1, tzinfo=UTC),
        ).sign(self._key, None)
        self._der: Final = self._certificate.public_bytes(serialization.Encoding.DER)
        self._fingerprint: Final = hashlib.sha256(self._der).digest()

    def address(self, host: str, port: int) -> str:
        """Return the address to register."""
        return str(WorkerAddress(host, port, self._fingerprint))

    def server_context(self) -> ssl.SSLContext:
        """Return the TLS context of the private port."""
        context = StandardContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # `ssl` loads keys only from files, so the key is written encrypted.
        password, pem = SecretBytes(os.urandom(32).hex().encode()), serialization.Encoding.PEM
        encryption = serialization.BestAvailableEncryption(password)
        with tempfile.NamedTemporaryFile(dir=private_folder()) as file:
            file.write(self._key.private_bytes(pem, serialization.PrivateFormat.PKCS8, encryption))
            file.write(self._certificate.public_bytes(pem))
            file.flush()
            context.load_cert_chain(file.name, password=password)
        return context

    def proof_for(self, address: str, purpose: Purpose = Purpose.TLS_CALL) -> str:
        """Return a proof of this worker's identity that only the worker at `address` accepts."""
        message = purpose.value + WorkerAddress.parse(address).fingerprint
        return Secret(_encode(self._key.sign(message) + self._der))

    def accepts(self, proof: str, address: str, purpose: Purpose = Purpose.TLS_CALL) -> bool:
        """Whether the worker that registered `address` made the proof for this worker."""
        try:
            data = _decode(proof)
            signature, der = data[:64], data[64:]
            if hashlib.sha256(der).digest() != WorkerAddress.parse(address).fingerprint:
                return False
            key = x509.load_der_x509_certificate(der).public_key()
            if not isinstance(key, Ed25519PublicKey):
                return False
            key.verify(signature, purpose.value + self._fingerprint)
        except ValueError, InvalidSignature:
            return False
        return True


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decode(text: str) -> bytes:
    return base64.urlsafe_b64decode(f"{text}==")
