"""What the folders for machines and for Kubernetes share: CAs, tokens and staged changes."""

import contextlib
import os
import shutil
import ssl
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from coordinator.api.auth.permissions import Role
from coordinator.api.auth.tls import handshake
from coordinator.api.auth.tokens import generate_token, hash_token
from coordinator.provision import authority
from coordinator.provision.authority import ProvisionError
from shard_coordinator.network.tls_contexts import StandardContext


class Certificate(NamedTuple):
    """A certificate in the cluster's folder. Its key and its CA's certificate are next to it."""

    path: Path
    """Relative to the cluster's folder."""
    names: Sequence[str]
    is_api: bool


def write_shared_files(folder: Path) -> str:
    """Write `.gitignore`, `ca/` and `clients/`, and return the text of the tokens file."""
    authority.keep_out_of_git(folder)
    for name in ("ca", "clients"):
        (folder / name).mkdir()
    # Separate CAs, so that an API certificate cannot join the cluster.
    authority.create_ca(folder / "ca/ca.pem", "coordinator peers")
    authority.create_ca(folder / "ca/api-ca.pem", "coordinator api")
    shutil.copy(folder / "ca/api-ca.pem", folder / "clients")
    entries = "[tokens]\n"
    for role in Role:
        token = generate_token()
        (folder / "clients" / f"{role}.token").write_text(f"{token}\n")
        entries += f'{role} = {{ role = "{role}", sha256 = "{hash_token(token).hex()}" }}\n'
    return entries


def write_certificate(folder: Path, staging: Path, certificate: Certificate, days: int) -> None:
    """Issue a certificate from the CAs in `folder` into `staging`."""
    ca = folder / "ca" / ("api-ca.pem" if certificate.is_api else "ca.pem")
    path = staging / certificate.path
    path.parent.mkdir(exist_ok=True)
    usage = authority.SERVER if certificate.is_api else authority.PEER
    authority.issue(ca, path, certificate.names, usage, days)
    if (left := authority.days_left(ca)) < days:
        raise ProvisionError(
            f"{ca} is valid for only {max(int(left), 0)} more days; lower --days, or replace the CA"
        )
    trusted = folder / certificate.path.with_name(ca.name)
    if not trusted.exists():
        trusted = path.with_name(ca.name)
    if not trusted.exists():
        shutil.copy(ca, trusted)
    try:
        authority.verify(path, trusted)
    except ProvisionError as error:
        raise ProvisionError(
            f"{trusted} rejects certificates from {ca}, which belongs to another cluster ({error})"
        ) from None
    _require_handshake(path, trusted)


def _require_handshake(certificate: Path, trusted: Path) -> None:
    """Load the files as a node does. The `openssl` command may accept what Python rejects."""
    server, client = (
        StandardContext(ssl.PROTOCOL_TLS_SERVER),
        StandardContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    client.check_hostname = False
    client.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        server.load_cert_chain(certificate, certificate.with_suffix(".key"))
        client.load_verify_locations(trusted)
        handshake(client, server, None)
    except ssl.SSLError as error:
        raise ProvisionError(
            f"a node could not use the {certificate.name} that openssl wrote ({error}); put"
            " OpenSSL 3 first on PATH, and run init again if another openssl wrote the CA"
        ) from None


def current_names(folder: Path, path: Path) -> list[str]:
    """Return the names of a certificate that is about to be replaced, if it exists."""
    try:
        return authority.names_in(folder / path) if (folder / path).exists() else []
    except ProvisionError:
        raise ProvisionError(f"{folder / path} is not a certificate; delete it first") from None


@contextlib.contextmanager
def staged(folder: Path) -> Iterator[Path]:
    """Yield an empty directory whose files move into `folder` only if the block succeeds."""
    is_new = not folder.exists()
    umask = os.umask(0o077)
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".", dir=folder.parent if is_new else folder) as at:
            staging = Path(at, "cluster")
            staging.mkdir()
            yield staging
            if is_new:
                staging.rename(folder)
                return
            for path in sorted(path for path in staging.rglob("*") if path.is_file()):
                target = folder / path.relative_to(staging)
                target.parent.mkdir(exist_ok=True)
                path.replace(target)
    finally:
        os.umask(umask)
