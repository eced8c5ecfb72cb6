"""Checks which cluster is at an address, so that a client stays with the one that it first reached.

Probes carry no credentials. TLS verifies the host, and the response identifies its cluster.
"""

import asyncio
import hashlib
from collections.abc import Callable
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.network import proxies
from shard_coordinator.network.endpoints import Endpoints
from shard_coordinator.network.host_names import host_name_of
from shard_coordinator.network.race import first_result
from shard_coordinator.network.transport import (
    AiohttpTransport,
    Response,
    Transport,
    TransportFailed,
)

OTHER_CLUSTER: Final = "other_cluster"
"""The `reason` of the error for a response that did not come from the client's cluster."""
_HASH_HEADER: Final = "x-cluster-hash"
_OK: Final = 200
_SERVER_ERROR: Final = 500
_REJECTIONS: Final = frozenset(range(400, 500)) - {429}
# An attempt waits this part of its timeout for a probe. A heartbeat that follows a failed probe
# is then still on time.
_PROBE_RATIO: Final = 0.2
_PROBE_MAX_S: Final = 0.5
# The probe of a member continues for this long, because a timeout would close its connection.
_MEMBER_PROBE_S: Final = 2.5
# How long a cluster without a ready node still takes precedence over another: one slow election.
_UNREADY_MAX_S: Final = 3.0


def cluster_hash(cluster_id: str) -> str:
    """Return the value of `X-Cluster-Hash`. It omits the part of the id that a recovery changes."""
    return hashlib.sha256(cluster_id.partition(".")[0].encode()).hexdigest()[:32]


class Discovery:
    """Verifies advertised addresses before they are used, and responses before they are trusted."""

    def __init__(
        self, endpoints: Endpoints, transport: Transport, monotonic: Callable[[], float]
    ) -> None:
        self._endpoints: Final = endpoints
        self._transport: Final = transport
        self._monotonic: Final = monotonic
        self.cluster_id = ""  # from the last accepted response
        self._unready_since: float | None = None
        self._probes: Final[dict[str, asyncio.Task[bool]]] = {}  # those that run, by URL
        self._polled_url: str | None = None  # where the last long poll has left a connection
        self._uses_network: Final = isinstance(transport, AiohttpTransport)
        self._first_contact: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Cancel the running probes."""
        tasks: list[asyncio.Task[object] | None] = [self._first_contact, *self._probes.values()]
        await cancel_tasks([task for task in tasks if task is not None and not task.done()])

    def keep_spares(self, interval_s: float) -> None:
        """Probe followers in the background, which keeps a connection to each open."""
        for url in self._endpoints.begin_spare_probes(self._monotonic(), interval_s):
            self._start_probe(url, _MEMBER_PROBE_S)

    async def begin_poll(self, url: str) -> None:
        """Keep a long poll to `url` from delaying the heartbeats after a failover.

        Polls at the leader would fail with it, and then all need handshakes at the worst time. So
        they move to a follower that is ready.

        A poll would also take any idle connection, and hold it for seconds. Unless the last poll
        has left one, a probe occupies the spare for a moment, so that the poll opens its own.
        """
        if follower := self._endpoints.begin_leaving_leader(self._monotonic()):
            self._start_probe(follower, _MEMBER_PROBE_S, for_polls=True)
        polled_url, self._polled_url = self._polled_url, None
        if url != polled_url and self._endpoints.has_spare(url):
            self._start_probe(url, _MEMBER_PROBE_S)
            await asyncio.sleep(0)

    def end_poll(self, url: str) -> None:
        """Record that a long poll got a response, so that the next can use its connection."""
        self._polled_url = url

    async def choose(self, timeout_s: float, *, needs_leader: bool) -> tuple[str, float]:
        """Return a configured or verified URL for an attempt, and what is left of its timeout."""
        if self._uses_network and not self.cluster_id and len(self._endpoints.urls) > 1:
            timeout_s -= await self._await_first_contact(_probe_s(timeout_s))
        endpoints, began_at = self._endpoints, self._monotonic()
        endpoints.expire(began_at)
        url = endpoints.pick(needs_leader=needs_leader)
        if not endpoints.has_answered(url) and host_name_of(url).is_pending:
            endpoints.require_probe(url)
        if endpoints.is_confirmed(url):
            return url, timeout_s
        probe_s = _probe_s(timeout_s)
        await self._confirm_any(endpoints.begin_probes(url, began_at), probe_s)
        if not endpoints.is_confirmed(url):
            url = endpoints.pick_confirmed()
        return url, timeout_s - min(self._monotonic() - began_at, probe_s)

    async def _await_first_contact(self, wait_s: float) -> float:
        """Wait for `_find_endpoint`, which runs once, and return the time spent."""
        if self._first_contact is None:
            self._first_contact = asyncio.create_task(
                self._find_endpoint(), context=shared_context()
            )
        began_at = self._monotonic()
        if not self._first_contact.done():
            await asyncio.wait([self._first_contact], timeout=wait_s)
        return min(self._monotonic() - began_at, wait_s)

    async def _find_endpoint(self) -> None:
        """Direct the first requests to an endpoint that responds.

        A change cannot go to several endpoints at once, so it would wait for a whole timeout at
        each one that hangs. A probe can, and it leaves its connection to the request.

        A proxy may not allow the probe's route. Until a node responds, an endpoint that rejects the
        probe is therefore preferred to one that is silent.
        """
        preferred, *_ = urls = self._endpoints.in_read_order()
        rejecting: list[str] = []

        async def probe(url: str) -> str | None:
            response = await self._probe(f"{url}/livez", _MEMBER_PROBE_S)
            if response is None:
                return None
            if proxies.is_from_node(response):
                return url
            if response.status < _SERVER_ERROR and not self.cluster_id:
                if not rejecting:
                    self._endpoints.read_from(url)
                rejecting.append(url)
            return None

        found = await first_result(urls, probe)
        if found is not None and not self.cluster_id:
            if found != preferred:
                self._endpoints.require_probe(preferred)
            self._endpoints.read_from(found)

    async def look_up(self, url: str, timeout_s: float) -> None:
        """Wait until the host of `url` has an address. Raises `Unreachable`."""
        name = host_name_of(url)
        if not self._uses_network or name.ips:
            return
        try:
            async with asyncio.timeout(timeout_s):
                await name.resolve()
        except OSError as error:
            self._endpoints.observe_failure(url, self._monotonic())
            what = error.strerror or name.explain_timeout("the DNS lookup took too long")
            raise errors.Unreachable(f"coordinator {url}: {what}") from error

    async def _confirm_any(self, urls: list[str], wait_s: float) -> None:
        """Probe all of these at once. Wait for them in their order, until one is confirmed."""
        waits = {url: asyncio.create_task(self._confirm(url, wait_s)) for url in urls}
        try:
            for url, wait in waits.items():
                await wait
                if self._endpoints.has_answered(url):
                    return
        finally:
            for wait in waits.values():
                wait.cancel()  # its probe continues

    async def _confirm(self, url: str, wait_s: float) -> None:
        timeout_s = _MEMBER_PROBE_S if url in self._endpoints.members else wait_s
        probe = self._start_probe(url, timeout_s)
        await asyncio.wait([probe], timeout=wait_s)
        if not probe.done() or probe.cancelled() or not probe.result():
            self._endpoints.observe_failure(url, self._monotonic())

    def _start_probe(
        self, url: str, timeout_s: float, *, for_polls: bool = False
    ) -> asyncio.Task[bool]:
        if url not in self._probes:
            identify = self._identify(url, timeout_s, for_polls=for_polls)
            probe = asyncio.create_task(identify, context=shared_context())
            probe.add_done_callback(lambda _: self._probes.pop(url))
            self._probes[url] = probe
        return self._probes[url]

    async def _identify(self, url: str, timeout_s: float, *, for_polls: bool) -> bool:
        """Confirm `url` if this cluster responds there, and return whether it does."""
        probe = await self._probe(f"{url}/readyz" if for_polls else f"{url}/livez", timeout_s)
        if self._is_ours(probe):
            self._endpoints.confirm(url, self._monotonic())
            if for_polls and probe is not None and probe.status == _OK:
                self._endpoints.leave_leader(url)
            return True
        self._endpoints.observe_lost_spare(url)
        return False

    async def verify(self, url: str, timeout_s: float) -> None:
        """Raise `Unreachable` unless an advertised address has a node of this cluster."""
        self._endpoints.expire(self._monotonic())
        if url in self._endpoints.urls or self._endpoints.is_confirmed(url):
            return
        try:
            probe = await self._get(f"{url}/livez", timeout_s)
        except TransportFailed as failure:
            raise errors.Unreachable(f"coordinator {url}: {failure}") from failure
        # An empty node sends no hash.
        if not (self._is_ours(probe) or (_lacks_hash(probe) and probe.body == b"ok\n")):
            raise _other_cluster(url)

    async def accept(self, url: str, response: Response, timeout_s: float) -> None:
        """Learn from a response. Raises `Unreachable` if it must not be used.

        Another cluster is accepted only at a configured endpoint, and only if this one is gone.
        """
        endpoints, probe_s = self._endpoints, _probe_s(timeout_s)
        if await self._is_foreign(url, response, probe_s):
            if url not in endpoints.urls or await self._is_running(probe_s):
                endpoints.observe_failure(url, self._monotonic())
                raise _other_cluster(url)
            if response.cluster_id:
                endpoints.forget_cluster()
        now = self._monotonic()
        self.cluster_id = response.cluster_id or self.cluster_id
        if leader := response.headers.get("x-leader"):
            self._unready_since = None
            endpoints.observe_members(response.headers.get("x-members", "").split(", "))
            endpoints.observe_leader(leader, now)
        if response.cluster_id:
            endpoints.confirm(url, now)
            if not leader:
                endpoints.observe_no_leader(now)

    async def _is_foreign(self, url: str, response: Response, probe_s: float) -> bool:
        if not self.cluster_id or response.cluster_id == self.cluster_id:
            return False
        if response.cluster_id:
            return cluster_hash(response.cluster_id) != cluster_hash(self.cluster_id)
        # A rejected token gets no cluster id, and the rejection would end an executor's lease.
        if response.status not in _REJECTIONS or not self._endpoints.members:
            return False
        if url in self._endpoints.urls and not proxies.is_from_node(response):
            return False  # it ends no lease, and its own error names the status
        return not self._is_ours(await self._probe(f"{url}/livez", probe_s))

    async def _is_running(self, probe_s: float) -> bool:
        """Whether a member of this cluster is ready, or may be after an election."""
        urls = self._endpoints.members
        probes = await asyncio.gather(*(self._probe(f"{url}/readyz", probe_s) for url in urls))
        ours = [probe.status for probe in probes if probe is not None and self._is_ours(probe)]
        if _OK in ours:
            self._unready_since = None
            return True
        now = self._monotonic()
        if self._unready_since is None:
            self._unready_since = now
        is_slow = any(
            probe is None and self._endpoints.has_answered(url)
            for url, probe in zip(urls, probes, strict=True)
        )
        return (bool(ours) or is_slow) and now < self._unready_since + _UNREADY_MAX_S

    def _is_ours(self, probe: Response | None) -> bool:
        return probe is not None and probe.headers.get(_HASH_HEADER) == cluster_hash(
            self.cluster_id
        )

    async def _probe(self, url: str, timeout_s: float) -> Response | None:
        try:
            return await self._get(url, timeout_s)
        except TransportFailed:
            return None

    async def _get(self, url: str, timeout_s: float) -> Response:
        return await self._transport.request("GET", url, headers={}, body=None, timeout_s=timeout_s)


def _probe_s(timeout_s: float) -> float:
    return min(timeout_s * _PROBE_RATIO, _PROBE_MAX_S)


def _lacks_hash(probe: Response | None) -> bool:
    if probe is None or not proxies.is_from_node(probe):
        return False
    return probe.status == _OK and _HASH_HEADER not in probe.headers


def _other_cluster(url: str) -> errors.Unreachable:
    return errors.Unreachable(
        f"{url} is not a node of the cluster that this client reached first; check the endpoints",
        reason=OTHER_CLUSTER,
    )
