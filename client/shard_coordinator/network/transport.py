"""The `Transport` interface, which sends one HTTP request without retries, and its default."""

import asyncio
import contextlib
import math
import os
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final, Protocol
from urllib.parse import unquote

import aiohttp
from yarl import URL

from shard_coordinator._support.secret_values import HiddenFrames
from shard_coordinator.network import proxies
from shard_coordinator.network.connector import CONNECTED_IP, NodeConnector
from shard_coordinator.network.host_names import host_name
from shard_coordinator.network.single_attempt import single_attempt
from shard_coordinator.network.tls_contexts import DelegatingContext
from shard_coordinator.network.tls_files import TlsFiles, TlsReloader

# Size limit of a response body. The largest is a routing snapshot: about 60 MiB for a million
# shards.
BODY_BYTES_MAX: Final = 256 * 1024 * 1024
# Timeout for connecting. It allows for one lost packet, which delays a connection by a second.
CONNECT_TIMEOUT_S: Final = 1.5
_TIMEOUT_MIN_S: Final = 0.001  # aiohttp reads a timeout of 0 or less as none
_CONTACT_MAX_S: Final = 3.0  # longer than an election, during which no node is better than another
# By OpenSSL's verification code. Any other code is taken to mean an unknown CA.
_CERTIFICATE_ADVICE: Final = {
    9: "correct the clock of this machine, or of the one that issued the certificate",
    10: "renew the node's certificate or its CA, or correct this machine's clock",
    62: "use a name that the certificate has, or add this one with `cert renew --name`",
    64: "use a name that the certificate has, or add this address with `cert renew --name`",
}
_CA: Final = "the CA of the nodes' certificates, which `init` writes to clients/api-ca.pem"


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. Header names are lowercase."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""

    @property
    def request_id(self) -> str:
        """The request's ID in the node's log."""
        return self.headers.get("x-request-id", "")

    @property
    def cluster_id(self) -> str:
        """The cluster that the node belongs to."""
        return self.headers.get("x-cluster-id", "")

    @property
    def warnings(self) -> list[str]:
        """How the effect of an action differs from the request, or what a read lacks."""
        return [unquote(text) for text in self.headers.get("x-warnings", "").split(",") if text]

    @property
    def leader_contact_s(self) -> float:
        """Seconds since the node's last leader contact, or 0 if the route does not report it.

        Infinite if the node has had no contact since it started.
        """
        default = math.inf if "x-revision" in self.headers else 0.0
        try:
            return float(self.headers.get("x-leader-contact-seconds", default))
        except ValueError:
            return 0.0

    @property
    def is_leaderless(self) -> bool:
        """Whether the node has been without a leader for so long that it may miss changes."""
        return self.leader_contact_s > _CONTACT_MAX_S

    @property
    def lease_s(self) -> float | None:
        """The lease duration of the namespace that was read, if the node reports it."""
        try:
            lease_s = float(self.headers["x-lease-seconds"])
        except KeyError, ValueError:
            return None
        return lease_s if lease_s > 0.0 else None


class TransportFailed(Exception):  # noqa: N818 - names the event
    """No response was received. If `was_sent`, the node may have processed the request."""

    def __init__(self, what: str, *, was_sent: bool, has_timed_out: bool = False) -> None:
        super().__init__(what)
        self.was_sent: Final = was_sent
        self.has_timed_out: Final = has_timed_out


class Transport(Protocol):
    """Sends HTTP requests. Tests and simulators substitute their own implementations."""

    async def request(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
    ) -> Response:
        """Send a request. Raises `TransportFailed` if there is no response."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


_in_process: Final[dict[str, Callable[[], Transport]]] = {}


def serve_in_process(url: str, connect: Callable[[], Transport] | None) -> None:
    """For tests: make clients of `url` use the transport from `connect`. None unregisters it."""
    if connect is None:
        _in_process.pop(url, None)
    else:
        _in_process[url] = connect


def is_in_process(url: str) -> bool:
    """Whether the endpoint is served inside this process, without a network."""
    return url in _in_process


def transport_to(
    endpoints: Sequence[str], tls: TlsFiles | ssl.SSLContext | None = None
) -> Transport:
    """Return the in-process transport registered for an endpoint, or a new aiohttp transport."""
    connect = next((_in_process[url] for url in endpoints if url in _in_process), None)
    return AiohttpTransport(tls, endpoints=endpoints) if connect is None else connect()


class AiohttpTransport:
    """The default transport. It creates its aiohttp session on first use.

    It resolves the host names of `endpoints` and of the cluster's members before they are needed.
    """

    def __init__(
        self,
        tls: TlsFiles | ssl.SSLContext | None = None,
        *,
        socket_path: str = "",
        endpoints: Sequence[str] = (),
    ) -> None:
        self._endpoints: Final = endpoints
        self._connector: NodeConnector | None = None
        self._files: Final = tls if isinstance(tls, TlsFiles) else None
        self._fixed_context: Final = None if isinstance(tls, TlsFiles | bool) else tls
        self._socket_path: Final = socket_path
        self._session: aiohttp.ClientSession | None = None

    async def request(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
    ) -> Response:
        """Send a request. Raises `TransportFailed` if there is no response."""
        target = URL(url, encoded=True)  # keys are percent-encoded already; `%2F` must stay
        send = partial(self._send, method, target, headers, body)
        if target.scheme != "https" or self._fixed_context:
            return await send(timeout_s)
        return await self._send_with_current_files(target, send, timeout_s)

    async def _send_with_current_files(
        self, target: URL, send: Callable[[float], Awaitable[Response]], timeout_s: float
    ) -> Response:
        """Send a request, and repeat it once if another client certificate may be accepted."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        if self._reloader.has_untried_certificate():
            # A node rejects a certificate by closing the connection. The caller would take that
            # for the node's failure, and could not know whether its request was processed.
            probe = partial(self._send, "GET", target.with_path("/livez"), {}, None)
            with contextlib.suppress(TransportFailed):
                await self._try_current_files(target, probe, min(timeout_s / 2, CONNECT_TIMEOUT_S))
        response, should_repeat = await self._try_current_files(
            target, send, deadline - loop.time()
        )
        if should_repeat:
            response, _ = await self._try_current_files(target, send, deadline - loop.time())
        return response

    async def _try_current_files(
        self, target: URL, send: Callable[[float], Awaitable[Response]], timeout_s: float
    ) -> tuple[Response, bool]:
        """Send a request and tell the reloader its result. Also return whether to repeat it."""
        reloader = self._reloader
        used = reloader.current()
        if used.chain is not None and self._connector is not None:
            self._connector.close_outdated(target, reloader.is_outdated)
        try:
            response = await send(timeout_s)
        except TransportFailed as failure:
            if isinstance(failure.__cause__, aiohttp.ClientConnectorCertificateError):
                reloader.reload()
            elif failure.was_sent and not failure.has_timed_out:
                reloader.should_repeat(used, None)  # the caller decides on a retry
            raise
        if response.status < 400 and response.cluster_id:  # a public route names no cluster
            reloader.observe_acceptance(used)
        return response, reloader.should_repeat(used, response.status)

    async def _send(
        self,
        method: str,
        target: URL,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
    ) -> Response:
        timeout_s = max(timeout_s, _TIMEOUT_MIN_S)
        timeout = aiohttp.ClientTimeout(
            total=timeout_s, sock_connect=min(CONNECT_TIMEOUT_S, timeout_s)
        )
        is_change = "Idempotency-Key" in headers  # its caller must learn that it was sent
        sent_at = time.monotonic()
        CONNECTED_IP.set(None)
        try:
            with HiddenFrames():
                async with self._get_session().request(
                    method,
                    target,
                    headers=headers,
                    data=body,
                    timeout=timeout,
                    allow_redirects=False,
                    middlewares=(single_attempt,) if is_change else None,
                ) as response:
                    content = await _read_body(response)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise self._record_failure(target, error, timeout_s) from error
        lowercased = {name.lower(): value for name, value in response.headers.items()}
        result = Response(response.status, lowercased, content)
        if self._connector is not None:
            self._connector.observe_response(lowercased.get("x-members", ""))
            ip = CONNECTED_IP.get() or ""
            if result.cluster_id or result.is_leaderless:  # a restarted node knows no cluster yet
                self._connector.observe_node(target, ip, is_leaderless=result.is_leaderless)
            elif not proxies.is_from_node(result):
                self._connector.observe_proxy_error(
                    target, ip, sent_at=sent_at, timeout_s=timeout_s
                )
            elif result.status < 400 and "/v1/" in target.raw_path:  # a proxy removes the headers
                self._connector.observe_node(target, ip, is_leaderless=False)
        return result

    def _record_failure(self, target: URL, error: Exception, timeout_s: float) -> TransportFailed:
        """Tell the connector that a request got no response, and return the error to raise."""
        connector, ip = self._connector, CONNECTED_IP.get()
        name = host_name(target.raw_host or "")
        if connector is not None:
            connector.observe_no_response(target, ip)
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            what = self._describe_certificate(error.certificate_error)
            return TransportFailed(what, was_sent=False)
        if isinstance(error, aiohttp.ClientConnectorError):
            return TransportFailed(_describe(error), was_sent=False)
        if isinstance(error, aiohttp.ConnectionTimeoutError):
            return TransportFailed(name.explain_timeout(_describe(error)), was_sent=False)
        if not isinstance(error, TimeoutError):
            return TransportFailed(str(error) or type(error).__name__, was_sent=True)
        if connector is not None and not name.is_pending:
            connector.observe_timeout(target)
        what = name.explain_timeout(f"no response within {timeout_s:.3g} s")
        was_sent = connector is None or ip is not None  # only that connector reports a connection
        return TransportFailed(what, was_sent=was_sent, has_timed_out=True)

    async def close(self) -> None:
        """Close all connections."""
        session, self._session = self._session, None
        connector, self._connector = self._connector, None
        if session is not None:
            try:
                if connector is not None:
                    await connector.cancel_handshakes()
            finally:
                await session.close()
            # Sockets finish closing in later iterations of the event loop.
            await asyncio.sleep(0)

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector: aiohttp.BaseConnector
            if self._socket_path:
                connector = aiohttp.UnixConnector(self._socket_path, limit=100)
            else:
                connector = self._connector = NodeConnector(self._context(), self._endpoints)
            self._session = aiohttp.ClientSession(
                cookie_jar=aiohttp.DummyCookieJar(), connector=connector
            )
        return self._session

    @cached_property
    def _reloader(self) -> TlsReloader:
        """Created at the first HTTPS request, so that other clients do not load any CAs."""
        return TlsReloader(self._files)

    def _context(self) -> ssl.SSLContext | aiohttp.Fingerprint:
        if self._fixed_context and not hasattr(self._fixed_context, "wrap_bio"):
            return self._fixed_context  # aiohttp accepts a fingerprint, and rejects anything else
        context = DelegatingContext(ssl.PROTOCOL_TLS_CLIENT)
        context.begin = self._begin_session
        return context

    def _begin_session(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return (self._fixed_context or self._reloader).wrap_bio(*arguments, **options)

    def _describe_certificate(self, error: Exception) -> str:
        """Say why a node's certificate is not trusted, and what to do."""
        if self._fixed_context:
            ca_advice = f"the context in `tls` must trust {_CA}"
        elif ca_file := self._reloader.ca_file:
            ca_advice = f"only {ca_file} is trusted, so it must contain {_CA}"
        else:
            ca_advice = (
                f"pass {_CA}: in SHARDCTL_CA_FILE, or as `tls=TlsFiles(FILE)` if your code passes"
                " `endpoints`"
            )
        advice = _CERTIFICATE_ADVICE.get(getattr(error, "verify_code", 0), ca_advice)
        reason = getattr(error, "verify_message", error)
        return f"its certificate is not trusted: {reason} ({advice})"


def _describe(error: aiohttp.ClientError) -> str:
    """Return a short description of a connection error."""
    # Check TLS errors first: their errno is OpenSSL's, and 1 would read "Operation not permitted".
    if isinstance(error, aiohttp.ClientConnectorSSLError):
        return f"TLS handshake failed: {getattr(error.os_error, 'reason', error.os_error)}"
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return str(error.strerror)
    number = getattr(error, "errno", None)
    return os.strerror(number) if isinstance(number, int) and number > 0 else str(error)


async def _read_body(response: aiohttp.ClientResponse) -> bytes:
    parts: list[bytes] = []
    size = 0
    async for part in response.content.iter_any():
        size += len(part)
        if size > BODY_BYTES_MAX:
            raise ValueError(f"the response is larger than {BODY_BYTES_MAX} bytes")
        parts.append(part)
    return b"".join(parts)
