"""Where a worker opens its private port, and which address it gives to the others."""

import base64
import functools
import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

PORT_MAX: Final = 65535
_HOST_NAME: Final = re.compile(r"[\w-]+(\.[\w-]+)*\.?", re.ASCII)
_FINGERPRINT_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class WorkerAddress:
    """What a worker registers as its address: `wss://HOST:PORT#FINGERPRINT`."""

    host: str
    port: int
    fingerprint: bytes  # the SHA-256 digest of its certificate

    @staticmethod
    @functools.lru_cache(maxsize=1024)
    def parse(text: str) -> WorkerAddress:
        """Read a registered address. Raises ValueError."""
        url = urlsplit(text)
        if url.scheme == "wss":
            fingerprint = base64.urlsafe_b64decode(f"{url.fragment}==")
            if len(fingerprint) == _FINGERPRINT_BYTES:
                return WorkerAddress(url.hostname or "", url.port or 0, fingerprint)
        raise ValueError("that executor does not use ShardMiddleware; give it another namespace")

    @property
    def endpoint(self) -> str:
        """The host and the port, as in a URL."""
        if ":" in self.host:
            return f"[{self.host}]:{self.port}"
        return f"{self.host}:{self.port}"

    def __str__(self) -> str:
        fingerprint = base64.urlsafe_b64encode(self.fingerprint).decode().rstrip("=")
        return f"wss://{self.endpoint}#{fingerprint}"


def host_of(address: str) -> str | None:
    """Return the host of an executor's address, or None if it is not a web worker."""
    try:
        return WorkerAddress.parse(address).host
    except ValueError:
        return None


def endpoint_of(address: str) -> str:
    """Return an executor's address as the log shows it."""
    try:
        return WorkerAddress.parse(address).endpoint
    except ValueError:
        return address


def is_any_ipv6(host: str) -> bool:
    """Whether the host is `::`, in any spelling."""
    try:
        return ipaddress.IPv6Address(host).is_unspecified
    except ValueError:
        return False


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """See `ShardMiddleware` for their meanings. A port is a machine's first, or 0 if unset."""

    peer_host: str | None = None
    peer_port: int = 0
    advertise_host: str | None = None
    advertise_port: int = 0

    def ports(self, offset: int) -> tuple[int, int]:
        """Return the port that a worker opens and the one that it advertises, or 0 for each."""
        return (
            self.peer_port and self.peer_port + offset,
            self.advertise_port and self.advertise_port + offset,
        )


def read_address(given: PeerAddress, environ: Mapping[str, str]) -> PeerAddress:
    """Take the missing values from the environment, and check all. Raises ValueError."""

    def read(option: str) -> tuple[str, str]:
        """Return the value, and the name under which the user has set it."""
        if value := getattr(given, option):
            return str(value).strip(), option
        variable = f"SHARDCTL_{option.upper()}"
        return environ.get(variable, "").strip(), variable

    advertise_host = _host(*read("advertise_host"), allows_any=False)
    address = PeerAddress(
        _host(*read("peer_host"), allows_any=advertise_host is not None),
        _port(*read("peer_port")),
        advertise_host,
        _port(*read("advertise_port")),
    )
    if address.advertise_port and not address.peer_port:
        raise ValueError(
            f"{read('advertise_port')[1]} needs a fixed port to lead to; set `peer_port` or"
            " SHARDCTL_PEER_PORT too"
        )
    return address


def _host(text: str, name: str, *, allows_any: bool) -> str | None:
    if not text:
        return None
    host = text.removeprefix("[").removesuffix("]")
    try:
        is_any = ipaddress.ip_address(host).is_unspecified
    except ValueError:
        if _HOST_NAME.fullmatch(host):
            return host
        raise ValueError(
            f"{name} must be an IP address or a host name, without a port, got {text!r}"
        ) from None
    if "%" in host and not _HOST_NAME.fullmatch(host.partition("%")[2]):
        raise ValueError(f"{name} must have an interface such as eth0 after its `%`, got {text!r}")
    if is_any and not allows_any:
        raise ValueError(
            f"{name} must be an address that others can reach, not {text}; to listen on all"
            f" addresses, set `peer_host` to {text} and `advertise_host` to this machine's address"
        )
    return host


def _port(text: str, name: str) -> int:
    if text and not (text.isascii() and text.isdigit() and int(text) <= PORT_MAX):
        raise ValueError(f"{name} must be a port number up to {PORT_MAX}, got {text!r}")
    return int(text or 0)
