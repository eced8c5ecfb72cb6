"""`shard-coordinator init`: writes the settings, certificates and tokens of a new cluster."""

import argparse
import ipaddress
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from coordinator.api.auth.permissions import Role
from coordinator.api.auth.tokens import generate_token, hash_token
from coordinator.config.settings import DEFAULT_API_PORT
from coordinator.runtime.addresses import is_loopback, split_address
from shard_coordinator._support.values import expand_home

CERTIFICATE_DAYS: Final = 365
_DNS_NAME: Final = re.compile(r"([a-z0-9][a-z0-9-]{0,62}\.)*(?![0-9]+$)[a-z0-9][a-z0-9-]{0,62}")
_NEW_KEY: Final = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
_OPENSSL_CONFIG: Final = """[req]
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


class Host(NamedTuple):
    """Where a node runs. Raft uses the port after the API's."""

    name: str
    """A DNS name or IP address, with brackets if it is IPv6."""
    port: int
    subject_alt_name: str

    @property
    def url(self) -> str:
        """The API's URL."""
        return f"https://{self.name}:{self.port}"

    @property
    def bind(self) -> str:
        """The address to listen on."""
        if is_loopback(self.name.strip("[]")):
            return self.name
        return "[::]" if ":" in self.name else "0.0.0.0"  # noqa: S104 - behind TLS and tokens


def parse_hosts(arguments: Sequence[str]) -> dict[str, Host]:
    """Return the hosts by node name. Raises ValueError."""
    hosts = [_parse_host(text) for text in " ".join(arguments).replace(",", " ").split()]
    if len(hosts) not in {3, 5}:
        raise ValueError(f"name three or five hosts, not {len(hosts)}")
    if len({(host.name, host.port + step) for host in hosts for step in (0, 1)}) < 2 * len(hosts):
        raise ValueError("nodes on the same host need ports at least 2 apart: use HOST:PORT")
    return {f"n{number}": host for number, host in enumerate(hosts, 1)}


def _parse_host(text: str) -> Host:
    address = text.lower().removeprefix("https://").removesuffix("/")
    if "/" in address:
        raise ValueError(f"{text!r} is not HOST[:PORT]")
    has_port = ":" in address.rpartition("]")[2]
    name, port = split_address(address if has_port else f"{address}:{DEFAULT_API_PORT}")
    if port == 65_535:
        raise ValueError(f"{text!r}: the port must be below 65535, because Raft uses the next one")
    if _DNS_NAME.fullmatch(name := name.removesuffix(".")):
        return Host(name, port, f"DNS:{name}")
    try:
        ip = ipaddress.ip_address(name)
    except ValueError:
        raise ValueError(f"{text!r} is not a DNS name or an IP address") from None
    return Host(f"[{ip}]" if ip.version == 6 else str(ip), port, f"IP:{ip}")


def _settings(name: str, hosts: Mapping[str, Host], config_dir: Path, data_dir: Path) -> str:
    host = hosts[name]
    peers = ", ".join(f'{peer} = "{other.name}:{other.port + 1}"' for peer, other in hosts.items())
    return f"""[node]
name = "{name}"
peers = {{ {peers} }}
raft_bind = "{host.bind}:{host.port + 1}"

[api]
bind = "{host.bind}:{host.port}"
advertised_url = "{host.url}"

[storage]
dir = {_quote(data_dir)}

[security]
peer_ca = {_quote(config_dir / "ca.pem")}
peer_certificate = {_quote(config_dir / f"{name}.pem")}
peer_key = {_quote(config_dir / f"{name}.key")}
api_ca = {_quote(config_dir / "api-ca.pem")}
api_certificate = {_quote(config_dir / "api.pem")}
api_key = {_quote(config_dir / "api.key")}
tokens_file = {_quote(config_dir / "tokens.toml")}
"""


def _quote(path: Path) -> str:
    return orjson.dumps(str(path)).decode()  # TOML accepts JSON's escapes


def _openssl(folder: Path, *arguments: str, stdin: bytes = b"") -> bytes:
    command = ["openssl", *arguments]
    done = subprocess.run(  # noqa: S603 - no shell, and no argument comes from the user
        command, cwd=folder, input=stdin, capture_output=True, timeout=60, check=False
    )
    if done.returncode:
        raise OSError(f"openssl failed: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout


def _write_certificates(folder: Path, hosts: Mapping[str, Host]) -> None:
    """Use separate CAs, so that an API certificate cannot join the cluster."""
    config = folder / "openssl.cnf"
    config.write_text(_OPENSSL_CONFIG)
    request = ("req", "-sha256", *_NEW_KEY, "-config", config.name)
    for ca, subject in (("ca", "coordinator peers"), ("api-ca", "coordinator api")):
        _openssl(
            folder,
            *(*request, "-x509", "-extensions", "ca", "-days", "3650", "-subj", f"/CN={subject}"),
            *("-keyout", f"ca/{ca}.key", "-out", f"ca/{ca}.pem"),
        )
    for name, host in hosts.items():
        for ca, stem, alt_name, usage in (
            ("ca", f"{name}/{name}", f"DNS:{name}", "serverAuth,clientAuth"),
            ("api-ca", f"{name}/api", host.subject_alt_name, "serverAuth"),
        ):
            config.write_text(
                f"{_OPENSSL_CONFIG}subjectAltName={alt_name}\nextendedKeyUsage={usage}\n"
            )
            _openssl(
                folder,
                *("x509", "-req", "-sha256", "-CA", f"ca/{ca}.pem", "-CAkey", f"ca/{ca}.key"),
                *("-set_serial", f"0x{secrets.token_hex(16)}", "-days", str(CERTIFICATE_DAYS)),
                *("-extfile", config.name, "-extensions", "leaf", "-out", f"{stem}.pem"),
                stdin=_openssl(folder, *request, "-subj", f"/CN={name}", "-keyout", f"{stem}.key"),
            )
            shutil.copy(folder / "ca" / f"{ca}.pem", folder / name)
    shutil.copy(folder / "ca" / "api-ca.pem", folder / "clients")
    config.unlink()


def _write_files(folder: Path, hosts: Mapping[str, Host], config_dir: Path, data_dir: Path) -> None:
    for name in ("ca", "clients", *hosts):
        (folder / name).mkdir(parents=True)
    entries = "[tokens]\n"
    for role in Role:
        token = generate_token()
        (folder / "clients" / f"{role}.token").write_text(f"{token}\n")
        entries += f'{role} = {{ role = "{role}", sha256 = "{hash_token(token).hex()}" }}\n'
    for name in hosts:
        (folder / name / "tokens.toml").write_text(entries)
        settings = _settings(name, hosts, config_dir, data_dir)
        (folder / name / "node.toml").write_text(settings, encoding="utf-8")
    _write_certificates(folder, hosts)


def _next_steps(out: Path, hosts: Mapping[str, Host], config_dir: Path) -> str:
    copies = "\n".join(f"  {out / name} to {host.name}" for name, host in hosts.items())
    return f"""Copy the files of each node into {config_dir} on its host:
{copies}
Start each node as the user who owns those files:
  shard-coordinator --config {shlex.quote(str(config_dir / "node.toml"))}
Then connect:
  export SHARDCTL_ENDPOINTS={shlex.quote(",".join(host.url for host in hosts.values()))}
  export SHARDCTL_CA_FILE={shlex.quote(str(out / "clients" / "api-ca.pem"))}
  export SHARDCTL_TOKEN_FILE={shlex.quote(str(out / "clients" / "operator.token"))}
  shardctl status
The certificates expire in {CERTIFICATE_DAYS} days. Keep {out / "ca"} to renew them, off the nodes.
"""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="shard-coordinator init",
        description="Write the settings, certificates and tokens of a new cluster. Needs openssl.",
    )
    parser.add_argument(
        "hosts",
        nargs="+",
        metavar="HOST[:PORT]",
        help=f"three or five hosts; the API uses PORT (default: {DEFAULT_API_PORT}), Raft the next",
    )
    for flag, default, text in (
        ("--out", "cluster", "folder to create"),
        ("--config-dir", "/etc/shard-coordinator", "where each host will keep its files"),
        ("--data-dir", "/var/lib/shard-coordinator/journal", "each host's journal"),
    ):
        parser.add_argument(
            flag, type=Path, default=default, metavar="DIR", help=f"{text} (default: {default})"
        )
    return parser


def main(argv: Sequence[str]) -> int:
    """Write all files or none, and return the exit status."""
    parser = _parser()
    arguments = parser.parse_args(argv)
    try:
        hosts = parse_hosts(arguments.hosts)
    except ValueError as error:
        parser.error(str(error))
    out = Path(expand_home(arguments.out)).absolute()
    if os.path.lexists(out):
        parser.error(f"{out} exists and was not changed; choose a new folder with --out")
    if shutil.which("openssl") is None:
        parser.error("openssl is needed to create certificates; install it and try again")
    umask = os.umask(0o077)
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=out.parent) as temporary:
            staging = Path(temporary, "cluster")
            _write_files(staging, hosts, arguments.config_dir, arguments.data_dir)
            staging.rename(out)
    except (OSError, subprocess.TimeoutExpired) as error:
        sys.stderr.write(f"shard-coordinator: cannot create {out}: {error}\n")
        return 1
    finally:
        os.umask(umask)
    sys.stdout.write(_next_steps(out, hosts, arguments.config_dir))
    return 0
