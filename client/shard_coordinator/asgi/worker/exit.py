"""The exit of one web worker, and when its server learns of it.

1. `begin`: a signal, a closed listening socket or the end of the lifespan starts it.
2. `before_leaving`: the last requests arrive, and then the executor hands its shards off.
3. `tick`: meanwhile, the connections that are no work are ended. The server gets its SIGTERM early
   if no other worker could take the shards, or if the handoff takes long.
4. `after_leaving`: the server gets its SIGTERM, and the requests of `Sticky` sessions end.
5. `release_signals`: once the forwarded responses have ended, delayed signals take effect.

The lifespan alone would be too late. A server ends it only after all responses have ended, so one
open stream would keep every shard from being saved. A response that is cut raises an exception,
because some servers end the body cleanly when the application returns.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from typing import Final, Protocol

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.asgi.servers.signals import ExitSignals
from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.asgi.serving.open_requests import OpenRequests
from shard_coordinator.asgi.sessions.placement import Sessions
from shard_coordinator.asgi.worker.limits import TimeLimits
from shard_coordinator.executor.deadlines import MESSAGE_S, QUICK_MESSAGE_S
from shard_coordinator.link.health import TICK_S
from shard_coordinator.routing.router import Router

# A server still accepts requests just after a signal, and there may be no other worker for them.
_LAST_REQUESTS_S: Final = 0.5
# A supervisor's port stays open until its workers have exited, and connections that no worker has
# accepted are then reset. So the server gets SIGTERM only after the handoff, or after this long.
_HANDOFF_S: Final = 3.0
_COMMON_EXIT_S: Final = 1.0  # until the routing table shows who else has got the same signal


class ExitingWorker(Protocol):
    """What an exit needs of its worker."""

    shards: LocalShards
    sessions: Sessions

    @property
    def router(self) -> Router:
        """Its routing table."""

    @property
    def peers(self) -> PeerClient:
        """Its links."""

    @property
    def relays(self) -> OpenRequests:
        """The requests that it forwards."""

    @property
    def is_connected(self) -> bool:
        """Whether its lease is being renewed."""


class WorkerExit:
    """Holds the signals of one worker, and the time at which it began to exit."""

    def __init__(
        self,
        worker: ExitingWorker,
        limits: TimeLimits,
        leave: Callable[[], None],
        *,
        prefix: str,
        has_lifespan: bool,
    ) -> None:
        """`leave` is called at each signal. `prefix` begins the names of this machine's workers."""
        self.begun: Final = asyncio.Event()
        self.lifespan_ended: Final = asyncio.Event()
        self._worker: Final = worker
        self._limits: Final = limits
        self._leave: Final = leave
        self._prefix: Final = prefix
        self._began_at = math.inf
        self.signals: Final = ExitSignals(self._on_signal, has_lifespan=has_lifespan)

    def begin(self) -> bool:
        """Start the time limits. Return False if the exit has begun before."""
        if self.begun.is_set():
            return False
        self.begun.set()
        self._began_at = lease_now_s()
        return True

    async def before_leaving(self, end_messages_at: Callable[[float, float], None]) -> None:
        """Wait until the executor should leave."""
        await self.begun.wait()
        limits, began_at = self._limits, self._began_at
        end_messages_at(limits.save_at(began_at), began_at + limits.backlogs_s)
        if not self.signals.is_holding:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.lifespan_ended.wait(), _LAST_REQUESTS_S)

    def tick(self) -> None:
        """End what the server would wait for. Call this periodically once the exit has begun."""
        worker, limits = self._worker, self._limits
        self._stop_server_if_due()
        worker.relays.end_connections(is_forwarding=True)
        if lease_now_s() >= limits.abandon_polls_at(self._began_at):
            worker.relays.abandon_forwarded_polls()
        worker.sessions.requests.end_connections()
        begun_by = limits.endless_if_begun_by(self._began_at, lease_now_s())
        worker.shards.stop_waiting_for_endless_requests(begun_by)

    async def after_leaving(self) -> None:
        """Stop the server, and wait for the requests of sessions."""
        # No stop has waited for the backlogs of `Sticky` sessions.
        while self._has_socket_backlog:  # noqa: ASYNC110 - no event marks its end
            await asyncio.sleep(TICK_S)
        self.signals.stop_server()
        self._worker.sessions.address = ""
        await self._worker.sessions.requests.finish(self._began_at + self._limits.sessions_s)

    async def release_signals_after_relays(self) -> None:
        """A delayed signal ends the server at once, which would cut the forwarded responses."""
        ends_at = min(self._began_at, lease_now_s()) + self._limits.leave_s
        await self._worker.relays.wait_for_current(ends_at)
        self.release_signals()

    def release_signals(self) -> None:
        """Let the delayed signals take effect, unless the application is shutting down."""
        if not self.lifespan_ended.is_set():
            self.signals.release()

    def may_be_last_worker(self) -> bool:
        """Whether it must run the requests that wait for a slot, and still has the time."""
        now, worker = lease_now_s(), self._worker
        if now >= self._limits.save_at(self._began_at):
            return False
        has_successor = any(  # the table may still list workers that have left
            row.status == "active" and worker.peers.open_link(row.address)
            for row in worker.router.executors().values()
        )
        is_table_current = worker.is_connected and now >= self._began_at + _COMMON_EXIT_S
        return not (has_successor and is_table_current)

    def _on_signal(self) -> None:
        self._leave()
        self._stop_server_if_due()

    def _stop_server_if_due(self) -> None:
        if not self.signals.is_holding or self._has_socket_backlog:
            return
        # The workers of this machine have probably got the same signal.
        has_successor = any(
            row.status == "active" and name.rpartition("-")[0] != self._prefix
            for name, row in self._worker.router.executors().items()
        )
        is_late = lease_now_s() >= self._began_at + _HANDOFF_S
        if is_late or not has_successor or not self._worker.is_connected:
            self.signals.stop_server()

    @property
    def _has_socket_backlog(self) -> bool:
        """Whether the server must go on, because it would drop a WebSocket's queued messages."""
        now = lease_now_s()
        is_recent = now < self._worker.shards.turns.backlog_seen_at + QUICK_MESSAGE_S
        return is_recent and now < self._began_at + MESSAGE_S
