"""Keeps one worker process registered as an executor."""

import asyncio
import contextlib
import contextvars
import functools
import logging
import math
import os
import platform
import signal
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.private_folder import private_folder
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.asgi.admission.slots import Slots
from shard_coordinator.asgi.admission.turn_queue import TurnQueue
from shard_coordinator.asgi.admission.turns import Turns
from shard_coordinator.asgi.base.messages import App, Scope
from shard_coordinator.asgi.incoming import serve_forwarded
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.asgi.link.server import PeerServer
from shard_coordinator.asgi.servers.listeners import Listener, find_listeners
from shard_coordinator.asgi.serving.file_check import FileCheck
from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.asgi.serving.open_requests import OpenRequests
from shard_coordinator.asgi.serving.stored import StoredKeys
from shard_coordinator.asgi.serving.unknown_keys import FAILING_S
from shard_coordinator.asgi.sessions.placement import Sessions
from shard_coordinator.asgi.worker.always import Always, start_all
from shard_coordinator.asgi.worker.exit import WorkerExit
from shard_coordinator.asgi.worker.jobs import WorkerJobs
from shard_coordinator.asgi.worker.limits import TimeLimits
from shard_coordinator.asgi.worker.participant import WorkerParticipant
from shard_coordinator.asgi.worker.readiness import (
    NO_STORE,
    compare_with_peers,
    has_never_reached_store,
)
from shard_coordinator.asgi.worker.request_slots import RequestSlots
from shard_coordinator.asgi.worker.slot_survey import SlotSurvey
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.executor import LEAVE_TIMEOUT_S, Executor
from shard_coordinator.executor.key_lists.creation import router_access
from shard_coordinator.executor.session.cut_off import CutOff
from shard_coordinator.executor.session.health_check import HealthCheck, HealthFunction
from shard_coordinator.executor.session.profile import default_host
from shard_coordinator.link.addresses import PeerAddress
from shard_coordinator.link.channels import Link
from shard_coordinator.link.health import TICK_S
from shard_coordinator.link.identity import Credentials, WorkerNumber, claim_port
from shard_coordinator.link.own_ip import wait_for_host
from shard_coordinator.link.repair import LinkRepair
from shard_coordinator.network import proxies
from shard_coordinator.network.endpoints import LOCAL, parse_endpoints
from shard_coordinator.network.environment import connection_variables, read_endpoints
from shard_coordinator.network.local.local_node import LocalTransport
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.routing.router import Router
from shard_coordinator.stored.health import StoreHealth
from shard_coordinator.switchboard import Switchboard
from shard_coordinator.wire.traffic import Traffic

_log: Final = logging.getLogger("shard_coordinator.asgi")

OUTAGE_S: Final = 3.0  # without contact for this long; longer than an election
_RETRY_S: Final = 1.0
_LOCAL_START_S: Final = 20.0  # gunicorn replaces a worker whose startup takes 30 s
_WITHOUT_LEASE: Final = {LeaseState.LOST, LeaseState.CONTINUED}
_MISCONFIGURED: Final = (errors.Unauthenticated, errors.Forbidden, errors.Invalid)


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The arguments of `ShardMiddleware` that concern joining."""

    endpoints: str | Sequence[str] | None
    namespace: str
    name: str | None
    address: PeerAddress
    router_token_file: str | os.PathLike[str] | None
    executor_options: Mapping[str, Any]
    limits: TimeLimits
    has_sessions: bool = False
    has_bounded_keys: bool = False
    owner_header: str | None = None
    health: HealthFunction | None = None
    slot_count: int | None = None
    timeout_s: float = math.inf
    jobs: WorkerJobs | None = None


class Worker:
    """One process's executor, router and private port.

    It leaves at the first sign that the server is exiting: a signal, a closed listening socket or
    the end of the lifespan. It then forwards the server's remaining requests until it is closed.
    """

    def __init__(
        self, settings: WorkerSettings, shards: LocalShards, lifespan: Scope, app: App
    ) -> None:
        """`app` receives the requests that other workers forward.

        Where possible it is the whole application, so that the framework's outer layers, such as
        its error handler, run here too (see `ShardMiddleware._entry`). Requests from this worker's
        own server have passed those layers, so `Delivery` calls the inner application instead.
        """
        self.app = app
        self._settings: Final = settings
        self.shards = shards
        self.counts: Final = shards.counts
        shards.turns = Turns()
        queue = shards.turn_queue = TurnQueue(shards.turns, self.counts)
        if settings.slot_count is not None:
            shards.slots = Slots(settings.slot_count, settings.timeout_s, queue, self.counts)
        self.relays: Final = OpenRequests(app, self.counts)
        self.lifespan = lifespan
        self._prefix: Final = settings.name or default_host()
        self._credentials: Final = Credentials()
        self.router: Final = _create_router(settings)
        self._urls: Final = (
            read_endpoints(connection_variables(), has_tls=False)
            if settings.endpoints is None
            else parse_endpoints(settings.endpoints, has_tls=False)
        )
        self._number: Final = WorkerNumber(f"{settings.namespace}+{self._prefix}")
        self._port: WorkerNumber | None = None  # if it is fixed
        self.peers: Final = PeerClient(self._credentials)
        self._repair: Final = LinkRepair(self.router, self.peers)
        self._survey: Final = SlotSurvey(self.router, self.peers)
        self._slot_reports: RequestSlots | None = None  # of the last executor
        of_sessions = OpenRequests(app, self.counts, shards.turns, shards.slots)
        self.sessions = Sessions(self, self.router, self.peers, of_sessions)
        self._refusal: Callable[[], str] = lambda: ""
        self.executor: Executor | None = None  # the last one that joined
        self.switchboard: Switchboard | None = None  # of that executor
        # It outlasts an executor, which the worker replaces after an eviction.
        self._health_check: Final = (
            None if settings.health is None else HealthCheck(settings.health, lease_now_s)
        )
        self._listeners: list[Listener] | None = None
        self._always: Always | None = None
        self._is_member = False
        self._is_worse_off = False  # than the other workers, while it has no lease
        self._ticks_without_contact = 0
        self._address = ""
        self._is_starting = True
        self._resources: Final = contextlib.AsyncExitStack()
        self._resources.push_async_callback(self.peers.close)
        self._resources.push_async_callback(self._repair.close)
        self._resources.push_async_callback(self._survey.close)
        self._exit: Final = WorkerExit(
            self, settings.limits, self._leave, prefix=self._prefix, has_lifespan="type" in lifespan
        )
        shards.is_exiting = self._exit.begun.is_set
        # Forwarded requests inherit this context, so it must not be that of another request.
        self._task: Final = asyncio.create_task(self._run(), context=contextvars.Context())
        self._task.add_done_callback(self._on_left)

    @property
    def name(self) -> str:
        """The executor name."""
        return f"{self._prefix}-{self._number.value}"

    @property
    def is_leaving(self) -> bool:
        """Whether the worker has begun to exit."""
        return self._exit.begun.is_set()

    @property
    def is_in_outage(self) -> bool:
        """Whether the coordinator has been unavailable for longer than an election or restart."""
        # Counting ticks keeps a slow event loop from being mistaken for an outage.
        limit_s = _LOCAL_START_S if LOCAL in self._urls else OUTAGE_S
        return self._ticks_without_contact * TICK_S >= limit_s and not self._has_contact

    @property
    def _has_contact(self) -> bool:
        """Whether the coordinator responds. After the lease, only the polls can show that."""
        is_only_forwarding = self.is_leaving and self.executor is not None
        return self.is_connected or (is_only_forwarding and not self.router.is_stale)

    @property
    def has_no_coordinator(self) -> bool:
        """Whether the only endpoint has failed, and never responded."""
        is_unreachable = isinstance(self.router.last_error, errors.Unreachable)
        is_remote = len(self._urls) == 1 and LOCAL not in self._urls
        return is_remote and is_unreachable and not self.router.is_ready and self.executor is None

    @property
    def has_no_successor(self) -> bool:
        """Whether this worker has left, and no other can take its requests."""
        others = (row for row in self.router.executors().values() if row.address != self._address)
        return self._task.done() and all(row.status != "active" for row in others)

    @property
    def is_abandoned(self) -> bool:
        """Whether the worker's event loop has closed."""
        return self._task.get_loop().is_closed()

    @property
    def is_watching_server(self) -> bool:
        """Whether the worker runs, and `watch_server` has found what it needs."""
        return self._listeners is not None and not self.is_abandoned

    @property
    def is_connected(self) -> bool:
        """Whether its lease is being renewed."""
        return self._lease_state is LeaseState.CONNECTED

    @property
    def is_blamed_for_links(self) -> bool:
        """Whether the coordinator blames this worker for links that fail."""
        if self.executor is None:
            return False
        heartbeats = self.executor._components.heartbeats  # noqa: SLF001 - part of the kit
        return heartbeats.cut_off is CutOff.UNREACHABLE

    def _store_health(self) -> StoreHealth:
        stored = self.shards.stored
        return NO_STORE if stored is None else stored.store_health()

    @property
    def _lease_state(self) -> LeaseState:
        return self.executor.lease_state if self.executor and self._is_member else LeaseState.LOST

    @property
    def is_ready(self) -> bool:
        """Whether the worker has joined, is not exiting, and is no worse off than the others."""
        if self.executor is None or not self.router.is_ready or self.is_leaving:
            return False
        if has_never_reached_store(self._store_health()):
            return False
        check = self.shards.file_check
        if self.refusal or (check is not None and not check.allows_keys):
            return False
        if self._health_check is not None and not self._health_check.has_passed:
            return False
        if self._lease_state in _WITHOUT_LEASE:
            return not self._is_worse_off
        return not self.executor.is_cut_off

    @property
    def refusal(self) -> str:
        """Why the worker takes no keys, or nothing."""
        return self._refusal()

    async def started(self) -> None:
        """Wait until the worker has joined, or an outage is evident. Raises for wrong settings."""
        if platform.system() != "Linux":
            _log.warning(
                "worker_recycling_unsafe hint=%s",
                "on this system, an open stream keeps a recycled worker from saving its shards",
            )
        denial_ends_at = lease_now_s() + proxies.DENIAL_LASTS_S
        while not self._task.done():
            is_recent_denial = (
                proxies.is_denial(self.router.last_error) and lease_now_s() < denial_ends_at
            )
            if not is_recent_denial and (self.is_in_outage or self._has_responses()):
                break
            if self.has_no_coordinator and threading.current_thread() != threading.main_thread():
                break  # a test client, whose first keyed request reports it
            await asyncio.wait({self._task}, timeout=0.01)
        if self._task.done() and not self._task.cancelled():
            self._task.result()
        if isinstance(error := self.router.last_error, _MISCONFIGURED):
            if proxies.is_denial(error):
                raise error if self.executor is None else PermissionError(str(error))
            raise PermissionError(
                f"cannot read the routing table ({error}); set `router_token_file` or"
                " SHARDCTL_ROUTER_TOKEN_FILE to a token with the router role, or use one token with"
                " the worker role"
            )
        self._is_starting = False

    def _has_responses(self) -> bool:
        has_polled = self.router.is_ready or self.router.last_error is not None
        is_listed = self.router.last_error is not None or self.sessions.is_listed
        is_usable = is_listed or not self._settings.has_sessions
        store = self._store_health()
        has_probed = store.works is not None or not store.has_probe
        is_checked = self._health_check is None or self._health_check.has_result
        check = self.shards.file_check
        has_joined = self.switchboard is not None and (check is None or check.is_decided)
        return has_polled and is_usable and has_probed and is_checked and has_joined

    def keep_running(self, always: Always, shard_count: int | None) -> None:
        """Keep the shards that need no request running in the fleet, until this worker closes."""

        def needs_all() -> bool:
            continues = self.executor is not None and self.executor.continues_on_lease_loss
            return continues and self.is_connected and self.router.is_ready and not self.is_leaving

        if always.is_used:
            self._always = always
            self._spawn(always.follow(self.router, self.shards.running, lambda: self.name))
        if shard_count is not None:
            self._spawn(start_all(shard_count, self.router, needs_all))

    def _list_problems(self) -> str:
        return "" if self._always is None else self._always.problems()

    def _is_kept(self, key: str) -> bool:
        return self._always is not None and self._always.keeps(key)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._resources.push_async_callback(cancel_tasks, [asyncio.create_task(work)])

    def link_to_owner(self, key: str) -> Link | None:
        """Return an open link to the shard's owner, unless the shard is moving."""
        owner = self.router.owner(key)
        return None if owner is None or owner.moving_to else self.peers.open_link(owner.address)

    def watch_server(self, scope: Scope) -> None:
        """Learn from the server's first request which sockets it listens on."""
        if self._listeners is None:
            found = find_listeners(scope)
            # A call that the application makes to itself has neither a socket nor a port.
            if found or (scope.get("server") or ("", 0))[1] is not None:
                self._listeners = found

    async def stop(self) -> None:
        """Hand off the shards and leave. Signals stay delayed, so the application can shut down."""
        self._exit.lifespan_ended.set()
        self._leave()
        await asyncio.wait({self._task})

    async def close(self) -> None:
        """Stop, and release everything."""
        try:
            await self.stop()
        finally:
            await self._resources.aclose()
            self._number.close()
            self._exit.signals.close()

    def _leave(self) -> None:
        if self._health_check is not None:
            self._health_check.stop()
        if self._exit.begin():
            self._follow_slots()
            if not self._is_member:
                self._task.cancel()

    def _on_left(self, task: asyncio.Task[None]) -> None:
        if len(self.relays) and not (task.cancelled() or self._exit.lifespan_ended.is_set()):
            self._exit.signals.stop_server()
            self._spawn(self._exit.release_signals_after_relays())
        else:
            self._exit.release_signals()

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self._ticks_without_contact = (
                0 if self._has_contact else self._ticks_without_contact + 1
            )
            self.peers.health.tick()
            self._repair.tick(
                self.name, is_member=self._is_member, is_cut_off=self.is_blamed_for_links
            )
            has_timeout = self.executor is None or self.executor.idle_timeout_s is not None
            if not has_timeout and not self._settings.has_bounded_keys:
                self.shards.warn_if_piled_up()
            self.sessions.sample()
            self._follow_slots()
            if self._has_own_loads:
                self._discard_measurements()
            self._number.restore()
            if self._port is not None:
                self._port.restore()
            if any(listener.is_closed for listener in self._listeners or ()):
                self._leave()
            if self.is_leaving:
                self._exit.tick()

    def _follow_slots(self) -> None:
        if (slots := self.shards.slots) is None or self._slot_reports is None:
            return
        if self.is_leaving:
            slots.set_last_worker(is_last=self._exit.may_be_last_worker())
        elif self._is_member:
            self._survey.update(self.name)
            self._slot_reports.set_capacity(is_capacity=bool(self._survey.do_all_have_slots))

    @property
    def _has_own_loads(self) -> bool:
        return self._settings.executor_options.get("loads") is not None

    def _discard_measurements(self) -> None:
        """Start a new window, which heartbeats do unless `loads` is given."""
        self.shards.recorder.window()
        if self.shards.slots is not None:
            self.shards.slots.take_held_time()

    async def _compare_while_without_lease(self) -> None:
        while True:
            await asyncio.sleep(_RETRY_S)
            self._is_worse_off = self._lease_state in _WITHOUT_LEASE and await compare_with_peers(
                self.router, self.peers, self.name, len(self._repair.unreachable())
            )

    def _traffic(self) -> Traffic:
        counts, (keys, unsaved_s) = self.counts, self.shards.memory()
        store = self._store_health()
        return Traffic(
            local=counts.local,
            forwarded=counts.forwarded,
            errors=dict(counts.errors),
            wait_s=counts.wait_s,
            keys=keys,
            unsaved_s=unsaved_s,
            unreachable=self._repair.unreachable(),
            store_worked_s=store.worked_s,
            store_failing_s=store.failing_s if store.works is False else None,
            store_error=store.error,
        )

    async def _run(self) -> None:
        serve = functools.partial(serve_forwarded, self)
        server = PeerServer(self._credentials, self.router, self.peers.health, serve)
        self._spawn(self._tick())
        self._spawn(self.shards.unknown.report_parked(self.router))
        self._spawn(self._compare_while_without_lease())
        if self._health_check is not None:
            self._spawn(self._health_check.run())
        try:
            if self.shards.stored is not None:
                await self._watch_store(self.shards.stored)
            if LOCAL in self._urls:  # fails the startup if the node cannot start
                node = LocalTransport()
                self._resources.push_async_callback(node.close)
                await node.start(_LOCAL_START_S, self._settings.namespace)
            await self._resources.enter_async_context(self.router)
            self._resources.push_async_callback(self.sessions.close)
            address = self._address = await self._listen(server)
            if self._settings.has_sessions:
                self.sessions.address = address
            await self._stay_joined(address)
            await self._exit.after_leaving()
        except Exception as error:
            if self._is_starting:
                raise
            # Joining again would not help, so ask the server to replace it.
            _log.error("worker_exits executor=%s error=%r", self.name, error)
            if not self.is_leaving:
                self._exit.begun.set()
                signal.raise_signal(signal.SIGTERM)
        finally:
            await server.close()

    async def _watch_store(self, stored: StoredKeys) -> None:
        await self._resources.enter_async_context(stored.watching())
        if stored.marks is not None:
            labels = self._settings.executor_options.get("labels") or {}
            self.shards.file_check = FileCheck(stored.marks, self.router, self.peers, labels)

    async def _listen(self, server: PeerServer) -> str:
        address = self._settings.address
        host = await wait_for_host(
            address.peer_host,
            self._urls,
            lambda error: _log.warning("join_failed executor=%s error=%s", self.name, error),
        )
        port = advertise_port = 0
        if address.peer_port:
            self._port = claim_port(host, address.peer_port + self._number.value)
            self._resources.callback(self._port.close)
            port, advertise_port = address.ports(self._port.value - address.peer_port)
        try:
            return await server.listen(host, port, address.advertise_host, advertise_port)
        except OSError as error:
            raise OSError(
                f"worker {self.name} cannot open its private port {port} on {host} ({error}); check"
                " `peer_host` and `peer_port`, or SHARDCTL_PEER_HOST and SHARDCTL_PEER_PORT. Each"
                " further worker or middleware of a machine takes the next higher port"
            ) from error

    async def _stay_joined(self, address: str) -> None:
        while not self.is_leaving:
            try:
                await self._join(address)
            except errors.IncarnationClosed as closed:
                # Some servers exit with any one worker, so an evicted one replaces itself.
                if closed.cause == "superseded" and not self.is_leaving:
                    # Containers can share a hostname without sharing the lock files.
                    _log.warning("worker_name_taken executor=%s hint=%s", self.name, "set `name`")
                    self._number.advance()
            except errors.ShardCoordinatorError as error:
                if isinstance(error, _MISCONFIGURED) and self._is_starting:
                    raise
                _log.warning("join_failed executor=%s error=%s", self.name, error)
                await asyncio.sleep(_RETRY_S)

    def _build_executor(self, address: str) -> Executor:
        limits = self._settings.limits
        options = dict(self._settings.executor_options)
        if limits.leave_s > LEAVE_TIMEOUT_S:  # a limit that is passed would also cut slow saves
            options["leave_timeout_s"] = limits.leave_s
        if platform.system() == "Linux" and options.setdefault("lock_dir", private_folder()):
            options["watch_siblings"] = True
        jobs = self._settings.jobs
        finish_s = limits.finish_s if jobs is None else jobs.finish_timeout_s(limits.finish_s)
        executor = Executor(
            self._settings.endpoints,
            namespace=self._settings.namespace,
            name=self.name,
            address=address,
            recorder=None if self._has_own_loads else self.shards.recorder,
            finish_timeout_s=finish_s,
            other_work=self.sessions.requests.activity if self._settings.has_sessions else None,
            traffic=self._traffic,
            **options,
        )
        self._take_part(executor._components)  # noqa: SLF001 - part of the kit
        executor.shard(self.shards.run_shard)
        if jobs is not None:
            jobs.add_to(executor)
        self.counts.count_cancelled_clean_up = executor.count_interruption
        if header := self._settings.owner_header:
            self.shards.owner_header = header.lower().encode(), quote(self.name).encode()
        return executor

    def _take_part(self, components: Components) -> None:
        """Let an executor know about this worker's keys, requests and store."""
        participants, heartbeats = components.runner.participants, components.heartbeats
        self._refusal = heartbeats.body.refusal
        participants.add(
            WorkerParticipant(
                self.shards,
                is_kept=self._is_kept,
                warning=self._list_problems,
                new_timeout_s=0.0 if self._settings.has_bounded_keys else FAILING_S,
            )
        )
        if (slots := self.shards.slots) is not None:
            self._slot_reports = RequestSlots(
                slots.count,
                take_held_time=slots.take_held_time,
                waiting=lambda: slots.waiting,
                move_wait_s=slots.move_wait_s,
                on_change=heartbeats.send_now,
            )
            participants.add(self._slot_reports)
        if self._health_check is not None:
            heartbeats.follow_health(self._health_check, self._settings.limits.exit_work_s)
        if self.shards.file_check is not None:
            self.shards.file_check.on_change = heartbeats.send_now

    async def _join(self, address: str) -> None:
        """Run one executor, until the worker exits or the executor fails."""
        executor, check = self._build_executor(address), self.shards.file_check
        components = executor._components  # noqa: SLF001 - part of the kit
        ending = asyncio.create_task(
            self.shards.unknown.make_room(
                components.retirements, lambda: components.heartbeats.response.needs_room
            )
        )
        try:
            async with executor:
                if check is not None and self.executor is None:
                    self._spawn(check.run(lambda: self.name, address))
                self.executor, self.switchboard = executor, Switchboard(executor, self.router)
                self._is_member = True
                self._follow_slots()
                await self._exit.before_leaving(components.runner.waits.end_messages_at)
        finally:
            self._is_member = False
            ending.cancel()


def _create_router(settings: WorkerSettings) -> Router:
    options = settings.executor_options
    access: Any = {name: options.get(name) for name in ("token", "token_file", "tls")}
    reads_environment = settings.endpoints is None
    access = router_access(access, settings.router_token_file, reads_environment=reads_environment)
    return Router(settings.endpoints, namespace=settings.namespace, **access)
