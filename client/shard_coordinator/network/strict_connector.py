"""A pool of connections that fails if aiohttp does not use the given TLS context.

aiohttp takes any `ssl` option that is not an instance of `ssl.SSLContext` for a request not to
verify the server. That happens to a real context once a library has replaced the class.
`StandardContext` avoids it for the known libraries, and this check makes it harmless for all.
"""

import asyncio
import ssl
from typing import Any, Final

import aiohttp
from aiohttp.connector import Connection

_REPLACED: Final = "another library has replaced the client's TLS context, so nothing was sent"


class StrictConnector(aiohttp.TCPConnector):
    """Gives a request to `https://` only a connection with its own context, or else with `tls`."""

    def __init__(self, tls: ssl.SSLContext | aiohttp.Fingerprint | None, **options: Any) -> None:
        super().__init__(ssl=tls or True, **options)
        self._tls: Final = tls

    async def connect(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Any],
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp's signature
    ) -> Connection:
        """Return an idle connection or a new one. aiohttp calls this for each request."""
        connection = await super().connect(req, traces, timeout)
        wanted = self._tls if req.ssl is True else req.ssl
        if req.is_ssl() and not _is_safe(connection.transport, wanted):
            connection.close()
            raise aiohttp.ClientConnectorSSLError(req.connection_key, OSError(_REPLACED))
        return connection


def _is_safe(transport: asyncio.Transport | None, wanted: object) -> bool:
    if transport is None or transport.is_closing():
        return True  # nothing can be sent, and the request reports why
    if isinstance(wanted, aiohttp.Fingerprint):
        return True  # aiohttp has compared it, with whichever context
    return wanted is not None and transport.get_extra_info("sslcontext") is wanted
