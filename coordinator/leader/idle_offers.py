"""Holds executors' offers of idle shards, and responds as soon as other shards need the places."""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import Final

from coordinator.consensus import NotLeader
from coordinator.core.moves.decisions.idle_places import take_idle_shards
from coordinator.core.moves.trackers.idle_offers import OFFER_S, SLOW_STOP_S, IdleOffer
from coordinator.leader.loop import LeaderLoop
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore

EXECUTORS_PER_S: Final = 5_000
"""A decision reads every executor, so a large fleet gets fewer of them."""


class _Waiting:
    """The open offers of one namespace."""

    def __init__(self) -> None:
        self.responses: Final[dict[str, asyncio.Future[None]]] = {}
        self.is_changed: Final = asyncio.Event()
        self.tasks: Final[list[asyncio.Task[None]]] = []

    def respond(self, executors: Iterable[str]) -> None:
        for response in map(self.responses.get, executors):
            if response is not None and not response.done():
                response.set_result(None)


class IdleOffers:
    """The leader's handling of offers. One task decides for all offers of a namespace."""

    def __init__(self, loop: LeaderLoop, store: ReplicatedStore, clock: Clock) -> None:
        self._loop = loop
        self._store = store
        self._clock = clock
        self._waiting: Final[dict[str, _Waiting]] = {}

    async def offer(self, name: str, executor: str, count: int, idle_s: Sequence[float]) -> int:
        """Return how many of its idle shards the executor must end, or 0 after `OFFER_S`."""
        if (view := self._loop.view(name)) is None:
            return 0
        offer = IdleOffer(count, idle_s, self._clock.monotonic(), is_open=bool(idle_s))
        view[1].limits.offers[executor] = offer
        waiting = self._waiting.get(name) or self._begin_waiting(name)
        waiting.respond([executor])  # to a request that it has given up
        response = waiting.responses[executor] = asyncio.get_running_loop().create_future()
        waiting.is_changed.set()
        try:
            await asyncio.wait({response}, timeout=OFFER_S if idle_s else 0.0)
            return offer.taken
        finally:
            offer.is_open = False
            if waiting.responses.get(executor) is response:
                del waiting.responses[executor]
                if not waiting.responses:
                    for task in self._waiting.pop(name).tasks:
                        task.cancel()

    def _begin_waiting(self, name: str) -> _Waiting:
        waiting = self._waiting[name] = _Waiting()
        work = (self._follow_state(name, waiting), self._decide(name, waiting))
        waiting.tasks.extend(map(asyncio.create_task, work))
        return waiting

    async def _follow_state(self, name: str, waiting: _Waiting) -> None:
        watches = self._store.watches
        while not watches.is_closed and (state := self._store.state.namespaces.get(name)):
            waiting.is_changed.set()
            await watches.wait((name, None), state.revision, SLOW_STOP_S / 4)
        waiting.respond(waiting.responses)

    async def _decide(self, name: str, waiting: _Waiting) -> None:
        with contextlib.suppress(NotLeader):
            while await waiting.is_changed.wait() and (view := self._loop.view(name)):
                waiting.is_changed.clear()
                waiting.respond(take_idle_shards(*view, self._clock.monotonic()))
                await asyncio.sleep(len(view[0].executors) / EXECUTORS_PER_S)
        waiting.respond(waiting.responses)
