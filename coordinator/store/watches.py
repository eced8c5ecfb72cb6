"""Wakes long polls when the state that they watch has changed.

Waiters are woken in batches and read the state themselves. Callers limit the number of waiters.

Revisions are compared after each batch of entries, so a missed wake-up delays an executor by at
most one poll.
"""

import asyncio
from collections.abc import Callable
from itertools import chain
from typing import Final

from coordinator.core.state_machine import ClusterState
from coordinator.store.router_pauses import RouterPauses

Topic = tuple[str, str | None]
"""A namespace and what to watch in it: an executor's name, `ROUTES`, `EVENTS`, or None for all."""

EVENTS: Final = "/events"
"""The topic of a namespace's events. Executor names cannot contain a slash."""
ROUTES: Final = "/routes"
"""The topic of a namespace's routing table."""
_SHARED: Final = (None, ROUTES, EVENTS)
"""The topics that belong to no executor."""
DELTA: Final = "/delta"
"""Follows the executor's name in the topic of a poll that accepts a delta."""

WOKEN_MAX: Final = 1_024
"""Routers woken per batch, which takes 50 ms on a slow core. Waking 3,300 at once caused an
election."""
SHARDS_MAX: Final = 2_000
"""A batch of executors ends once their responses list this many shards. A shard takes 2
microseconds, so a million at once caused an election."""
RESPONSE_SHARDS: Final = 16
"""The cost of an empty response, counted in shards."""
PACE_S: Final = 0.005
"""Pause between batches. Half of the loop's time stays free."""
FAILOVER_DELAY_MAX_S: Final = 0.2
"""Longest delay of executor wake-ups during a failover that takes several commands. The failover is
more urgent, and its next command would outdate the responses."""

_Queue = tuple[str, bool]
"""A namespace, and whether the waiters are executors. Queues do not delay each other."""


class Watch:
    """One long poll's wait for a change. Its creator must call `end`."""

    __slots__ = ("_watches", "has_changed", "result", "timer", "topic")

    def __init__(self, watches: Watches, topic: Topic, timeout_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._watches = watches
        self.topic = topic
        self.result: asyncio.Future[bool] = loop.create_future()
        """True if the topic changed; False on timeout or shutdown."""
        self.has_changed = False
        self.timer = loop.call_later(timeout_s, self.wake)

    def wake(self) -> None:
        """Resolve `result`. A timeout calls this even if the watch's batch is still queued."""
        if not self.result.done():
            self.result.set_result(self.has_changed and not self._watches.is_closed)

    def end(self) -> None:
        """Unregister the watch and cancel `result` if it is pending."""
        self.timer.cancel()
        self.result.cancel()
        self._watches.drop(self)


class Watches:
    """All waiters of a node, by topic."""

    def __init__(self) -> None:
        self._waiting: dict[Topic, dict[Watch, int]] = {}
        """The last revision that each watch has seen."""
        self._due: dict[_Queue, dict[Callable[[], None], int]] = {}
        """Callbacks waiting for a batch, with the weight of each in it."""
        self._delayed: dict[_Queue, asyncio.TimerHandle] = {}
        """Queues whose first batch is delayed by a failover."""
        self._checked: dict[str, int] = {}
        """For each namespace that has had a watch, its revision at the last `wake`."""
        self._state = ClusterState()
        """The state at the last `wake`."""
        self._position = 0
        """The position of its `changed` at that time."""
        self.router_pauses = RouterPauses(self._wake_routers)
        self._closed = False

    @property
    def is_closed(self) -> bool:
        """Whether this node is stopping."""
        return self._closed

    def begin(self, topic: Topic, seen: int, timeout_s: float) -> Watch:
        """Register a watch for a revision above `seen`, without creating a task.

        The caller must have checked the current revision, with no `await` since.
        """
        watch = Watch(self, topic, timeout_s)
        self._waiting.setdefault(topic, {})[watch] = seen
        self._checked.setdefault(topic[0], -1)
        return watch

    def drop(self, watch: Watch) -> None:
        """Unregister a watch."""
        self._due.get(_queue(watch.topic), {}).pop(watch.wake, None)
        waiting = self._waiting.get(watch.topic)
        if waiting is not None and waiting.pop(watch, None) is not None and not waiting:
            del self._waiting[watch.topic]

    async def wait(self, topic: Topic, seen: int, timeout_s: float) -> bool:
        """Wait for a revision above `seen`. Returns False on timeout or shutdown."""
        if self._closed or timeout_s <= 0:
            return False
        watch = self.begin(topic, seen, timeout_s)
        try:
            return await watch.result
        finally:
            watch.end()

    def wake(self, state: ClusterState) -> None:
        """Start waking the watches whose topic has changed."""
        changed = state.changed.since(self._position) if state is self._state else None
        self._state, self._position = state, state.changed.position
        topics: list[Topic] = []
        for name in list(self._checked) if changed is None else changed:
            if name in self._checked:
                topics += self._take_changed_topics(name)
        self._wake_topics(topics)

    def _take_changed_topics(self, name: str) -> list[Topic]:
        """Return the namespace's topics that may have changed since the last call."""
        namespace, checked = self._state.namespaces.get(name), self._checked[name]
        executors = None
        if namespace is None:
            del self._checked[name]
        elif namespace.revision == checked:
            return []
        else:
            self._checked[name] = namespace.revision
            executors = namespace.reassigned_since(checked)
        if executors is None:
            return [topic for topic in self._waiting if topic[0] == name]
        subjects = (*_SHARED, *executors, *(executor + DELTA for executor in executors))
        return [(name, subject) for subject in subjects]

    def _wake_routers(self, name: str) -> None:
        if name in self._state.namespaces:
            self._wake_topics([(name, ROUTES)])

    def _wake_topics(self, topics: list[Topic]) -> None:
        state = self._state
        in_progress = self._due.keys() - self._delayed.keys()
        for topic in topics:
            waiting = self._waiting.get(topic)
            if waiting is None:
                continue
            revision = self._revision(topic)
            # Deleting a namespace also wakes its waiters.
            outdated = [
                watch for watch, seen in waiting.items() if revision is None or revision > seen
            ]
            if not outdated:
                continue
            due = self._due.setdefault(_queue(topic), {})
            for watch in outdated:
                watch.has_changed = True
                due[watch.wake] = _size(state, topic, waiting.pop(watch))
            if not waiting:
                del self._waiting[topic]
        # Executors go before routers, because they have shards to start or stop.
        for queue in sorted(self._due.keys() - in_progress, reverse=True):
            namespace = state.namespaces.get(queue[0])
            if not queue[1] or namespace is None or not namespace.ending:
                self._wake_batch(queue)
            elif queue not in self._delayed:
                loop = asyncio.get_running_loop()
                self._delayed[queue] = loop.call_later(
                    FAILOVER_DELAY_MAX_S, self._wake_batch, queue
                )

    def _revision(self, topic: Topic) -> int | None:
        namespace = self._state.namespaces.get(topic[0])
        if namespace is None:
            return None
        if topic[1] is None:
            return namespace.revision
        if topic[1] == ROUTES:
            return self.router_pauses.due_revision(namespace)
        if topic[1] == EVENTS:
            return namespace.events.last_revision
        return namespace.assignments_revision(topic[1].removesuffix(DELTA))

    def defer(self, topic: Topic, resume: Callable[[], None]) -> bool:
        """Queue `resume` behind routers that are yet to be woken. Returns False if there are none.

        A woken router polls again at once. Serving that poll first doubled the delay for the last
        of 8,000 routers.
        """
        due = self._due.get(_queue(topic)) if topic[1] == ROUTES else None
        if not due:
            return False
        due[resume] = 1
        return True

    def _wake_batch(self, queue: _Queue) -> None:
        if queue in self._delayed:
            self._delayed.pop(queue).cancel()
        due, budget = self._due[queue], SHARDS_MAX if queue[1] else WOKEN_MAX
        for wake in [*due]:
            if budget <= 0:
                loop = asyncio.get_running_loop()  # start the pause after the responses are sent
                loop.call_soon(loop.call_later, PACE_S, self._wake_batch, queue)
                return
            budget -= due.pop(wake)
            wake()
        del self._due[queue]

    def close(self) -> None:
        """Wake all waiters for shutdown. Later calls of `wait` return immediately."""
        self._closed = True
        for watch in chain(*self._waiting.values()):
            watch.wake()
        for due in self._due.values():
            while due:
                wake, _ = due.popitem()
                wake()


def _queue(topic: Topic) -> _Queue:
    return topic[0], topic[1] not in _SHARED


def _size(state: ClusterState, topic: Topic, seen: int) -> int:
    """Return a waiter's weight in a batch: 1 for a router, the response size for an executor."""
    namespace = state.namespaces.get(topic[0])
    if topic[1] is None or topic[1] in _SHARED:
        return 1
    if namespace is None:
        return RESPONSE_SHARDS
    executor = topic[1].removesuffix(DELTA)
    changes = None if executor == topic[1] else namespace.assignment_log.since(executor, seen)
    shards = len(namespace.owned(executor)) if changes is None else sum(map(len, changes))
    return RESPONSE_SHARDS + shards
