"""Keeps a router's copy of its namespace's call keys. See `wire.call_tickets`.

The router gets them as soon as its table has an executor that serves methods, and not at its first
call, which may come during an outage of the nodes.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.secret_values import HiddenFrames, Secret
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.link.call_frames import TICKETS_MAX
from shard_coordinator.network import calls
from shard_coordinator.network.connection import Connection, decoded_answer
from shard_coordinator.network.retry import full_jitter_s
from shard_coordinator.wire.call_tickets import ticket_for

_log: Final = logging.getLogger("shard_coordinator.router")

_REFRESH_S: Final = 120.0  # a key stays valid for ten minutes after it has got a successor
_GAP_S: Final = 0.25  # between requests, however many owners refuse the tickets
_DENIED_GAP_S: Final = 5.0  # nodes throttle an address with many bad tokens
_RETRY_MAX_S: Final = 10.0  # a call that lacks the keys ends this wait at once
_TIMEOUT_S: Final = 2.0  # short, because `Router.ready` waits for the first request


class CallKeys:
    """A router's keys. They last through any outage, because only a leader renews them."""

    def __init__(self, connection: Connection, namespace: str, rng: random.Random) -> None:
        self.on_change: Callable[[], object] = lambda: None
        self._connection: Final = connection
        self._namespace: Final = namespace
        self._rng: Final = rng
        self._keys: list[Secret] = []
        self._error: errors.ShardCoordinatorError | None = None
        self._denial: errors.ShardCoordinatorError | None = None  # since the last success
        self._is_wanted: Final = asyncio.Event()
        self._has_tried: Final = asyncio.Event()
        self._was_refused = False  # by an owner, since the last response
        self._task: asyncio.Task[None] | None = None

    def follow(self) -> None:
        """Keep the keys current from now on."""
        if self._task is None:
            self._task = asyncio.create_task(self._run(), context=shared_context())

    async def wait_for_first(self) -> None:
        """After `follow`, wait until the first request has ended."""
        if self._task is not None:
            await self._has_tried.wait()

    async def close(self) -> None:
        """Stop following."""
        task, self._task = self._task, None
        await cancel_tasks(filter(None, [task]))

    def require(self) -> None:
        """Raise why the router may not call, or `Misdirected` if it has no keys yet."""
        if self._keys:
            return
        self._is_wanted.set()
        if (error := self._denial) is not None:
            detail = f"calls need a token with the router, worker or operator role: {error.detail}"
            raise type(error)(detail, reason=error.reason, status=error.status)
        cause = self._error or "the namespace has none"
        raise errors.Misdirected(f"this router has no key for calls yet: {cause}")

    def tickets(self, call_address: str) -> str:
        """Return what proves to this executor that the router may call it."""
        return Secret(" ".join(ticket_for(key, call_address) for key in self._keys))

    def explain_refusal(self) -> str:
        """Say why an owner may have refused the tickets."""
        if self._error is None:
            return "check that this router and that executor both reach the nodes"
        return f"this router cannot get new keys from the nodes: {self._error}"

    def note_refusal(self) -> None:
        """Get the keys again, because an owner has refused them."""
        self._was_refused = True
        self._is_wanted.set()

    async def _run(self) -> None:
        failures = 0
        while True:
            self._is_wanted.clear()
            await self._fetch()
            self._has_tried.set()
            wait_s: float | None = _REFRESH_S * self._rng.uniform(0.5, 1.0)
            failures = 0 if self._keys and self._error is None else failures + 1
            if self._denial is not None and not self._keys:
                wait_s = None  # a router that only looks up owners would fill the nodes' logs
            elif failures and self._denial is None:
                wait_s = full_jitter_s(failures, self._rng, cap_s=_RETRY_MAX_S)
            await asyncio.sleep(_GAP_S if self._denial is None else _DENIED_GAP_S)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._is_wanted.wait(), wait_s)

    async def _fetch(self) -> None:
        call, was_refused = calls.call_keys(self._namespace), self._was_refused
        try:
            with HiddenFrames():
                answer = decoded_answer(
                    call, await self._connection.once(call, timeout_s=_TIMEOUT_S)
                )
        except errors.ShardCoordinatorError as error:
            _log.debug("call_keys_failed namespace=%s error=%s", self._namespace, error)
            self._error = error
            if isinstance(error, errors.Unauthenticated | errors.Forbidden):
                self._denial = error
                # One node may not know a new token yet, so the keys stay for as long as they work.
                if was_refused:
                    self._keys = []
            return
        self._error, self._denial, self._was_refused = None, None, False
        new = [Secret(key) for key in answer.keys if key not in self._keys]
        if new:
            # Earlier keys stay, because this node may be behind the last one, or an owner may be.
            self._keys = [*new, *self._keys][:TICKETS_MAX]
            self.on_change()
        elif was_refused or not self._keys:
            self._connection.move_on()
