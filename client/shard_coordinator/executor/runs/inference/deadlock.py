"""Proves that tasks wait for something which no other code can reach, such as a private queue.

As in the garbage collector, an object is in use elsewhere if it has more references than the
examined objects account for. A search that ends early therefore proves less, but nothing false.
"""

import asyncio
import contextvars
import gc
import sys
import types
import weakref
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

from shard_coordinator._support.user_code.stepped import Stepped
from shard_coordinator.executor.runs.inference.child_errors import ChildError
from shard_coordinator.executor.runs.inference.members import WatchedMember

_OBJECTS_MAX: Final = 2000  # a few milliseconds
_GLOBAL: Final = (type, types.ModuleType, asyncio.AbstractEventLoop, contextvars.Context)


def is_deadlocked(
    shard: object, members: Collection[WatchedMember], errors: Iterable[ChildError]
) -> bool:
    """Whether no other code can wake one of a run's tasks, or was given its shard to work on."""
    if any(one.awaited is None or one.awaited.done() for one in members):
        return False
    own = [shard, *members, *(one.task for one in members)]
    own += [one.awaited for one in members if one.has_seen_stop]
    own += [part for one in errors for part in (one, one.error, one.error.__traceback__)]
    awaited = {id(one.awaited) for one in members if not one.has_seen_stop}
    return not _is_reachable({id(shard), *awaited, *(id(one.task) for one in members)}, own)


def waits_for_ever(members: Collection[WatchedMember]) -> bool:
    """Whether nothing but a cancellation by the kit can wake any of these tasks."""
    if any(one.awaited is None or one.awaited.done() for one in members):
        return False
    wanted = {id(part) for one in members for part in (one.awaited, one.task)}
    return not _is_reachable(wanted, [*members, *(one.task for one in members)])


def _is_reachable(wanted: set[int], own: list[object]) -> bool:
    objects, edges = _search(own)
    known = Counter(part for parts in edges.values() for part in parts)
    objects[0] = object()  # has only the references that counting itself adds
    extra = {key: sys.getrefcount(objects[key]) - known[key] for key in objects}
    seen = set(map(id, own))
    used = [key for key in extra if extra[key] > extra[0] or _is_held_weakly(objects[key])]
    unseen = [key for key in used if key not in seen]
    while unseen and unseen[-1] not in wanted:
        if (key := unseen.pop()) not in seen:
            seen.add(key)
            unseen += edges.get(key, ())
    return bool(unseen) or not wanted <= objects.keys()


def _is_held_weakly(one: object) -> bool:
    """The event loop's weak references wake no async generator, and no task that has ended."""
    is_passive = type(one) is types.AsyncGeneratorType or (type(one) is asyncio.Task and one.done())
    return not is_passive and weakref.getweakrefcount(one) > 0


def _search(own: list[object]) -> tuple[dict[int, object], dict[int, list[int]]]:
    """Return the nearest objects, and what they refer to, by `id`."""
    objects, edges = {id(one): one for one in own}, {}
    for one in (queue := list(objects.values())):
        # A function also refers to all the variables of its module.
        parts = [one.__closure__] if type(one) is types.FunctionType else gc.get_referents(one)
        if len(objects) + len(parts) <= _OBJECTS_MAX and _is_examined(type(one)):
            edges[id(one)] = list(map(id, parts))
            new = {id(part): part for part in parts if id(part) not in objects}
            objects |= new
            queue += new.values()
    return objects, edges


def _is_examined(kind: type) -> bool:
    if str(kind.__module__).startswith("shard_coordinator."):  # the kit refers to every run
        return issubclass(kind, Stepped | WatchedMember | ChildError)
    return not issubclass(kind, _GLOBAL)
