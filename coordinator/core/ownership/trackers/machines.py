"""Recognizes the loss of one machine, which is one failure however many executors it ran.

Executors share a machine if they state the same host. Containers have hostnames of their own, so
executors also share a machine if they advertise different ports of one address.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from coordinator.core.model.types import ExecutorProfile


def is_one_machine(silent: Sequence[ExecutorProfile], live: Iterable[ExecutorProfile]) -> bool:
    """Whether all `silent` executors share a machine, and a `live` one runs somewhere else.

    Without a live executor elsewhere, the fault may be in the coordinator's own network.
    """
    host, (address, _) = silent[0].host, _split(silent[0].address)
    shares_host = _names_a_machine(host) and all(one.host == host for one in silent)
    shares_address = (
        _names_a_machine(address)
        and all(_split(one.address)[0] == address for one in silent)
        # Executors with the same port are behind a load balancer, and may run anywhere.
        and len({_split(one.address) for one in silent}) == len(silent)
    )
    return (shares_host or shares_address) and any(
        (shares_host and one.host != host) or (shares_address and _split(one.address)[0] != address)
        for one in live
    )


def _split(address: str) -> tuple[str, int | None]:
    """The host and port of a URL or of `HOST:PORT`. An address may also be any other text."""
    with suppress(ValueError):
        parts = urlsplit(address if "://" in address else f"//{address}")
        return parts.hostname or "", parts.port
    return "", None


def _names_a_machine(name: str) -> bool:
    """False for a name that every machine has, such as `localhost`."""
    with suppress(ValueError):
        ip = ip_address(name)
        return not (ip.is_loopback or ip.is_unspecified)
    return name.partition(".")[0] not in ("", "localhost")
