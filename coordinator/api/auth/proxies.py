"""Finds the client's address in requests that arrive through trusted reverse proxies."""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network
from typing import Final

from aiohttp import hdrs, web

PROXIED: Final = web.RequestKey("proxied", bool)
"""Set on a request whose connection belongs to a trusted proxy."""
_HOPS_MAX: Final = 16


class TrustedProxies:
    """The networks of `api.trusted_proxies`."""

    def __init__(self, networks: Iterable[str]) -> None:
        self._networks = tuple(ip_network(network, strict=False) for network in networks)

    def __contains__(self, host: str) -> bool:
        try:
            return any(ip_address(host) in network for network in self._networks)
        except ValueError:
            return False

    def client_of(self, peer: str, forwarded_for: str) -> str:
        """Return the nearest address that is not a trusted proxy.

        Each proxy appends its peer to `X-Forwarded-For`. Earlier entries may come from the client.
        """
        for entry in reversed(forwarded_for.split(",")[-_HOPS_MAX:]):
            if peer not in self:
                break
            try:
                address = ip_address(entry.strip().partition("%")[0])
            except ValueError:
                break
            peer = str(getattr(address, "ipv4_mapped", None) or address)
        return peer

    def resolve(self, request: web.BaseRequest) -> web.BaseRequest:
        """Return the request with the client's address as its `remote`."""
        if hdrs.X_FORWARDED_FOR not in request.headers:
            return request
        peer = request.remote
        if peer is None or peer not in self:
            return request
        request[PROXIED] = True
        forwarded_for = ",".join(request.headers.getall(hdrs.X_FORWARDED_FOR))
        return request.clone(remote=self.client_of(peer, forwarded_for))
