"""Lists the addresses that a PostgreSQL URL and libpq's variables name."""

import itertools
import os
import random
import socket
from collections.abc import Mapping
from typing import Any, Final

_LISTS: Final = {"host": "PGHOST", "hostaddr": "PGHOSTADDR", "port": "PGPORT"}


def list_addresses(options: Mapping[str, Any], environ: Mapping[str, str]) -> list[dict[str, str]]:
    """Return the options that select each address of each host, in the order to try them.

    The result has one empty item if libpq must choose, as with a service file.
    """
    texts = {name: options.get(name, environ.get(variable)) for name, variable in _LISTS.items()}
    lists = {name: text.split(",") for name, text in texts.items() if text}
    if len(lists.get("port", ())) == 1:  # it applies to all hosts
        del lists["port"]
    if not lists:
        return [{}]
    if len(set(map(len, lists.values()))) > 1:
        raise ValueError("the URL needs as many ports and `hostaddr` values as hosts, or one port")
    hosts = [dict(zip(lists, values, strict=True)) for values in zip(*lists.values(), strict=True)]
    addresses = list(itertools.chain.from_iterable(map(_resolve, hosts)))
    if options.get("load_balance_hosts", environ.get("PGLOADBALANCEHOSTS")) == "random":
        random.shuffle(addresses)
    return addresses


def _resolve(host: dict[str, str]) -> list[dict[str, str]]:
    name = host.get("host", "")
    is_unix_socket = not name or name.startswith("@") or os.path.isabs(name)  # noqa: PTH117
    if is_unix_socket or host.get("hostaddr"):
        return [host]
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError:
        return [host]  # its own attempt reports that, and the other hosts are still tried
    flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV  # keeps the interface of an IPv6 address
    return [host | {"hostaddr": socket.getnameinfo(one[4], flags)[0]} for one in found]
