"""The error for a value that a transaction cannot copy, with the path of the part at fault."""

from collections import deque
from collections.abc import Iterator
from typing import Any

from shard_coordinator.stored.transactions.copiers import copier_of
from shard_coordinator.stored.transactions.sealed import UncopyableError
from shard_coordinator.stored.transactions.shapes import Attributes, Members, Named


def refusal(error: UncopyableError, value: Any) -> TypeError:
    """Return the error that user code gets."""
    part, reason = error.args
    kind = type(part)
    return TypeError(
        f"a transaction cannot copy a {kind.__module__}.{kind.__qualname__} at"
        f" `{_path_to(part, value)}`, because {reason}; keep it outside the value or in a key of"
        " its own, or use an `asyncio.Lock` in place of the transaction"
    )


def _path_to(target: Any, value: Any) -> str:
    queue, seen = deque([("value", value)]), {id(value): value}
    while queue:
        path, part = queue.popleft()
        if part is target:
            return path
        for step, child in _steps_from(part):
            if id(child) not in seen and copier_of(type(child)) is not None:
                seen[id(child)] = child
                queue.append((path + step, child))
    return "value"  # a thread has removed it


def _steps_from(part: Any) -> Iterator[tuple[str, Any]]:
    if (copier := copier_of(type(part))) is None:
        return
    if copier.sealed is not None:
        children = [*copier.sealed.children(part)]
        if isinstance(part, tuple):
            yield from _indexed(children)
        elif copier.sealed.has_keys and not isinstance(part, frozenset):
            yield from _keyed(dict(part))
        else:
            yield from (("{...}" if copier.sealed.has_keys else "", child) for child in children)
    for shape in copier.shapes:
        fields = shape.fields(part)
        if isinstance(shape, Attributes):
            yield from ((f".{name}", child) for name, child in fields.items())
        elif isinstance(shape, Members):
            yield from (("{...}", item) for item in fields)
        else:
            yield from _keyed(fields) if isinstance(shape, Named) else _indexed(fields)


def _indexed(items: list[Any]) -> Iterator[tuple[str, Any]]:
    return ((f"[{index}]", item) for index, item in enumerate(items))


def _keyed(entries: dict[Any, Any]) -> Iterator[tuple[str, Any]]:
    for key, child in entries.items():
        yield ".keys(){...}", key
        yield f"[{key!r:.60}]", child
