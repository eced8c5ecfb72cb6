"""Parses the hosts and names that an operator passes to `init` and `cert`."""

import argparse
import ipaddress
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from coordinator.config.settings import DEFAULT_API_PORT
from coordinator.runtime.addresses import ALL_ADDRESSES
from shard_coordinator._support.parsing.hosts import is_loopback, split_address

_DNS_NAME: Final = re.compile(r"([a-z0-9][a-z0-9-]{0,62}\.)*(?![0-9]+$)[a-z0-9][a-z0-9-]{0,62}")


class Host(NamedTuple):
    """Where a node runs. Raft uses the port after the API's."""

    name: str
    """A DNS name or IP address, with brackets if it is IPv6."""
    port: int

    @property
    def url(self) -> str:
        """The API's URL."""
        return f"https://{self.name}:{self.port}"

    @property
    def raft(self) -> str:
        """The address in `node.peers`."""
        return f"{self.name}:{self.port + 1}"

    @property
    def bind(self) -> str:
        """The address to listen on. A name may have IPv4 or IPv6 addresses, now or later."""
        if is_loopback(self.name.strip("[]")):
            return self.name
        if _DNS_NAME.fullmatch(self.name):
            return ALL_ADDRESSES
        return "[::]" if ":" in self.name else "0.0.0.0"  # noqa: S104 - behind TLS and tokens


def parse_hosts(arguments: Sequence[str]) -> dict[str, Host]:
    """Return the hosts by node name. Raises ValueError."""
    hosts = [parse_host(text) for text in " ".join(arguments).replace(",", " ").split()]
    if len(hosts) not in {1, 3, 5}:
        raise ValueError(f"name one, three or five hosts, not {len(hosts)}")
    if len({(host.name, host.port + step) for host in hosts for step in (0, 1)}) < 2 * len(hosts):
        raise ValueError("nodes on the same host need ports at least 2 apart: use HOST:PORT")
    return {f"n{number}": host for number, host in enumerate(hosts, 1)}


def parse_host(text: str) -> Host:
    """Parse HOST[:PORT]. Raises ValueError."""
    address = text.lower().removeprefix("https://").removesuffix("/")
    if "/" in address:
        raise ValueError(f"{text!r} is not HOST[:PORT]")
    has_port = ":" in address.rpartition("]")[2]
    name, port = split_address(address if has_port else f"{address}:{DEFAULT_API_PORT}")
    if port == 65_535:
        raise ValueError(f"{text!r}: the port must be below 65535, because Raft uses the next one")
    name = _parse_name(name)
    if name in {"0.0.0.0", "::"} or name.startswith("fe80:"):  # noqa: S104 - rejects it
        raise ValueError(f"{text!r}: use an address at which other machines can reach the node")
    return Host(f"[{name}]" if ":" in name else name, port)


def _parse_name(text: str) -> str:
    name = text.lower().removesuffix(".").strip("[]")
    if _DNS_NAME.fullmatch(name):
        return name
    try:
        return str(ipaddress.ip_address(name))
    except ValueError:
        raise ValueError(f"{text!r} is not a DNS name or an IP address") from None


def add_name_option(parser: argparse.ArgumentParser) -> None:
    """Add `--name`, which collects further names for the API certificates."""

    def parse(text: str) -> str:
        try:
            return _parse_name(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    parser.add_argument(
        "--name",
        type=parse,
        action="append",
        default=[],
        help="another DNS name or IP address for the API certificate, such as a load balancer's;"
        " repeatable",
    )
