"""Creates private CAs and issues certificates with the `openssl` command.

`configs/certs.sh` runs this file as a script, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import secrets
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

CERTIFICATE_DAYS: Final = 365
CA_DAYS: Final = 3650
SERVER: Final = "serverAuth"
PEER: Final = "serverAuth,clientAuth"
_NAME: Final = re.compile(r"(\*\.)?[\w.-]+", re.ASCII)
_REQUEST: Final = (
    *("req", "-sha256", "-config", "openssl.cnf", "-keyout", "new.key"),
    *("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
    *("-pkeyopt", "ec_param_enc:named_curve"),  # LibreSSL's default is one that TLS rejects
)
_CONFIG: Final = """[req]
distinguished_name=dn
[dn]
[ca]
basicConstraints=critical,CA:TRUE,pathlen:0
keyUsage=critical,keyCertSign,cRLSign
subjectKeyIdentifier=hash
[leaf]
basicConstraints=critical,CA:FALSE
keyUsage=critical,digitalSignature
subjectKeyIdentifier=hash
authorityKeyIdentifier=keyid
"""


class ProvisionError(Exception):
    """The files cannot be written. The message says what to do."""


def create_ca(certificate: Path, subject: str) -> None:
    """Write a CA certificate and, next to it, its key. Never replaces either."""
    for path in (certificate, certificate.with_suffix(".key")):
        if os.path.lexists(path):
            raise ProvisionError(f"{path} exists and was not changed")
    with tempfile.TemporaryDirectory(dir=certificate.parent) as work:
        Path(work, "openssl.cnf").write_text(_CONFIG)
        options = ("-x509", "-extensions", "ca", "-days", str(CA_DAYS), "-out", "new.pem")
        _openssl(*_REQUEST, *options, "-subj", f"/CN={subject}", folder=work)
        _move_pair(work, certificate)


def issue(ca: Path, certificate: Path, names: Sequence[str], usage: str, days: int) -> None:
    """Write a certificate for DNS names or IP addresses, and a new key next to it."""
    ca, ca_key = ca.absolute(), ca.absolute().with_suffix(".key")
    for path in (ca, ca_key):
        if not path.is_file():
            raise ProvisionError(f"{path} is missing; put it back to issue certificates")
    if certificate.absolute() == ca:
        raise ProvisionError(f"{ca} is the CA and was not changed; choose another name")
    alt_names = ",".join(_alt_name(name, usage) for name in dict.fromkeys(names))
    with tempfile.TemporaryDirectory(dir=certificate.parent) as work:
        extensions = f"subjectAltName={alt_names}\nextendedKeyUsage={usage}\n"
        Path(work, "openssl.cnf").write_text(_CONFIG + extensions)
        _openssl(*_REQUEST, "-subj", f"/CN={certificate.stem[:64]}", "-out", "csr", folder=work)
        _openssl(
            *("x509", "-req", "-sha256", "-in", "csr", "-CA", str(ca), "-CAkey", str(ca_key)),
            *("-set_serial", f"0x{secrets.token_hex(16)}", "-days", str(days)),
            *("-extfile", "openssl.cnf", "-extensions", "leaf", "-out", "new.pem"),
            folder=work,
        )
        _move_pair(work, certificate)


def verify(certificate: Path, trusted: Path) -> None:
    """Raise ProvisionError unless the CA file `trusted` accepts the certificate now."""
    _openssl("verify", "-CAfile", str(trusted.absolute()), str(certificate.absolute()))


def days_left(certificate: Path) -> float:
    """Return the days until a certificate expires."""
    text = _openssl("x509", "-noout", "-enddate", "-in", str(certificate.absolute()))
    return (ssl.cert_time_to_seconds(text.partition("=")[2].strip()) - time.time()) / 86_400


def names_in(certificate: Path) -> list[str]:
    """Return the DNS names and IP addresses of a certificate."""
    text = _openssl("x509", "-noout", "-text", "-in", str(certificate.absolute()))
    line = re.search(r"Subject Alternative Name:.*\n(.*)", text)
    return [
        name if kind == "DNS" else str(ipaddress.ip_address(name))
        for kind, name in re.findall(r"(DNS|IP Address):([^,\s]+)", line[1] if line else "")
    ]


def keep_out_of_git(folder: Path) -> None:
    """Make git ignore a new folder of secrets, which is often created beside the user's code."""
    (folder / ".gitignore").write_text("# This folder holds secrets.\n*\n")


def issue_for_members(folder: Path, members: Iterable[str], days: int) -> None:
    """Issue Raft certificates into one folder. Creates the CA only if no part of it exists."""
    if not folder.is_dir():
        folder.mkdir(mode=0o700, parents=True)
        keep_out_of_git(folder)
    if not any(os.path.lexists(folder / name) for name in ("ca.pem", "ca.key")):
        create_ca(folder / "ca.pem", "coordinator peers")
        _keep_key_out_of_git(folder / "ca.key")
    for member in members:
        issue(folder / "ca.pem", folder / f"{member}.pem", [member], PEER, days)
        _keep_key_out_of_git(folder / f"{member}.key")


def _keep_key_out_of_git(key: Path) -> None:
    """Make git ignore only this file, because its folder may hold others that belong in git."""
    rule = os.fsencode(f"/{key.name}")
    with key.with_name(".gitignore").open("a+b") as file:
        file.seek(0)
        rules = file.read()
        if rule in rules.splitlines():
            return
        if rules and not rules.endswith(b"\n"):
            file.write(b"\n")
        file.write(rule + b"\n")


def _alt_name(name: str, usage: str) -> str:
    if usage == SERVER:  # a member's name is a DNS name, even if it looks like an address
        with contextlib.suppress(ValueError):
            return f"IP:{ipaddress.ip_address(name)}"
    if not _NAME.fullmatch(name):
        raise ProvisionError(f"{name!r} is not a DNS name or an IP address")
    return f"DNS:{name}"


def _move_pair(work: str, certificate: Path) -> None:
    # A running node keeps its old pair until the new key and certificate match.
    for suffix in (".key", ".pem"):
        Path(work, f"new{suffix}").chmod(0o600)
        Path(work, f"new{suffix}").replace(certificate.with_suffix(suffix))


def _openssl(*arguments: str, folder: str | None = None) -> str:
    command = ["openssl", *arguments]
    try:
        done = subprocess.run(  # noqa: S603 - no shell, and paths are absolute
            command, cwd=folder, input=b"", capture_output=True, timeout=60, check=False
        )
    except FileNotFoundError:
        raise ProvisionError("openssl is needed for certificates; install it") from None
    except subprocess.TimeoutExpired:
        raise ProvisionError("openssl did not finish within a minute") from None
    if done.returncode:
        raise ProvisionError(f"openssl failed: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout.decode(errors="replace")


if __name__ == "__main__":
    try:
        issue_for_members(Path(sys.argv[1]), sys.argv[3:], int(sys.argv[2]))
    except (OSError, ValueError, ProvisionError) as error:
        sys.exit(f"certs.sh: {error}")
