"""Serves the requests that other workers forward to this one."""

import contextlib
import logging
from typing import Any, Final, Protocol

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.base.messages import App, Scope
from shard_coordinator.asgi.base.record import is_long_poll, needs_slot, record_of
from shard_coordinator.asgi.base.slot_requests import SlotRequest
from shard_coordinator.asgi.exchange import ResponseInterrupted
from shard_coordinator.asgi.forwarding import ForwardedRequest
from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.asgi.sessions.placement import Sessions
from shard_coordinator.executor.executor import Executor
from shard_coordinator.link.channels import Channel, Kind
from shard_coordinator.link.control import Control
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.switchboard import Switchboard
from shard_coordinator.values.errors import describe_error

_log: Final = logging.getLogger("shard_coordinator.asgi")

_ARRIVAL_S: Final = 0.25  # how long a forwarded request waits here before its sender tries again
_CONTROLS: Final = {control.value: control for control in Control}
# The frames that end a channel.
_NOT_HERE: Final = Kind.REJECT, "the shard is not running there"
_EXITED: Final = Kind.ABORT, "the owner exited"
_DONE: Final = Kind.END, ""


class Owner(Protocol):
    """What a forwarded request needs of the worker that serves it."""

    app: App
    lifespan: Scope
    shards: LocalShards
    sessions: Sessions
    executor: Executor | None
    switchboard: Switchboard | None

    @property
    def name(self) -> str:
        """The executor name."""

    @property
    def is_connected(self) -> bool:
        """Whether its lease is being renewed."""


async def serve_forwarded(worker: Owner, channel: Channel, payload: Any) -> None:
    """Run the application if the request belongs here, and tell the sender how that ended."""
    # The sender retries after `_NOT_HERE`, so that must be replaced before the application runs.
    outcome: tuple[Kind, object] = _NOT_HERE
    try:
        request = ForwardedRequest(channel, payload, worker.lifespan)
        key, scope, shards = request.key, request.scope, worker.shards
        control = _CONTROLS.get(key)
        _prepare(request, channel, has_slots=shards.slots is not None)
        if control is None:
            shard = None if worker.executor is None else worker.executor.owned(key)
            if shard is None:
                shard = await _arrival(worker, key)
            is_here = shard is not None and await shards.admit(shard, scope, request)
            if shard is not None and is_here and _is_wanted(scope):
                outcome = _EXITED
                channel.call_if_slow(request.watch_client)
                await shards.serve(shard, worker.app, scope, request.receive, request.send)
                outcome = _DONE
        elif control in (Control.NEW_SESSION, Control.EXISTING_SESSION):
            await shards.wait_for_turn(scope, request)
            if _is_wanted(scope) and worker.sessions.admit(control):
                outcome = _EXITED
                channel.call_if_slow(request.watch_client)
                sessions = worker.sessions.requests
                await sessions.serve(worker.app, scope, request.receive, request.send)
                outcome = _DONE
        elif control is Control.END_POLL:
            channel.end_named_poll(scope)
            outcome = _DONE
        else:
            outcome = await _answer(worker, control, scope)
    except Exception as error:  # noqa: BLE001 - user code
        text = f"{type(error).__name__} in {worker.name}; see its log"
        outcome = Kind.FAIL, {"text": text, **describe_error(error)}
        is_expected = channel.last is not None and _is_disconnect(error)
        if not is_expected and not isinstance(error, ResponseInterrupted):
            _log.exception("forwarded_request_failed executor=%s", worker.name)
    finally:
        channel.on_unwanted = channel.on_slow = None
        channel.close(*outcome)


def _prepare(request: ForwardedRequest, channel: Channel, *, has_slots: bool) -> None:
    scope = request.scope
    if is_long_poll(scope):
        record_of(scope).poll_channel = channel
    elif has_slots and needs_slot(scope):
        record_of(scope).slot_request = SlotRequest(lease_now_s() - request.waited_s, request)


def _is_wanted(scope: Scope) -> bool:
    """Return False for a long poll that was ended while it waited to begin."""
    channel = record_of(scope).poll_channel
    return channel is None or not channel.is_unwanted


async def _answer(worker: Owner, question: Control, scope: Scope) -> tuple[Kind, object]:
    """Return the frame that answers a question about this worker."""
    if question is Control.HAS_LEASE:
        return Kind.END, worker.is_connected
    if question is Control.HAS_SLOTS:
        return Kind.END, worker.shards.slots is not None
    if question is Control.HAS_MARK and worker.shards.file_check is not None:
        return await worker.shards.file_check.answer(scope)
    if question is Control.LOAD:
        if not worker.shards.turns.try_request(None):
            await worker.shards.turns.wait(None)  # as a session would have to
        if worker.sessions.admit(question):
            return Kind.END, worker.sessions.load
    return _NOT_HERE


async def _arrival(worker: Owner, key: str) -> Shard | None:
    """Wait a moment for a shard that is on its way to this worker."""
    if worker.switchboard is not None:
        with contextlib.suppress(errors.Misdirected):
            return await worker.switchboard.owned(key, timeout_s=_ARRIVAL_S)
    return None


def _is_disconnect(error: Exception) -> bool:
    """Whether the error came from a closed channel. Frameworks convert it to their own type."""
    return any(isinstance(one, ConnectionResetError) for one in (error, error.__context__))
