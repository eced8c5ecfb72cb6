"""`Stream`, which names a stream and its types."""

from collections.abc import Callable
from functools import cached_property
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Final

from shard_coordinator.routing.methods import Method


class Stream[Request, Item]:
    """Items that routers read with `Router.stream`, and that an owner's async generator yields.

        events = Stream[int, Event]("events", read_only=True, resume=lambda seen, _: seen + 1)

    Register the generator with `Executor.serve`. An item is sent once the generator's stored values
    are saved, whoever has changed them.

    Args:
        name: As for a `Method`, as are the two types.
        raises: Likewise. Such an error ends the stream, after the items before it.
        read_only: The generator may run 64 KiB ahead of its reader. Otherwise its `yield` returns
            only when the reader asks for the next item.
        resume: Takes a request and its next item, and returns the request for the items after that.
            With it, an interrupted stream goes on at the key's next owner.

    """

    def __init__(
        self,
        name: str,
        *,
        raises: tuple[type[Exception], ...] = (),
        read_only: bool = False,
        resume: Callable[[Request, Item], Request] | None = None,
    ) -> None:
        checked = Method[Any, Any](name, raises=raises, read_only=read_only)
        if not (resume is None or callable(resume)):
            raise TypeError(f"`resume` must be a function of a request and an item, got {resume!r}")
        self.name: Final = checked.name
        self.raises: Final = checked.raises
        self.read_only: Final = checked.read_only
        self.resume: Final = resume

    if not TYPE_CHECKING:
        __class_getitem__ = classmethod(GenericAlias)  # which leaves the types as they are

    def __repr__(self) -> str:
        return f"Stream({self.name!r})"

    @cached_property
    def _opening(self) -> Opening:
        types = getattr(getattr(self, "__orig_class__", None), "__args__", ())
        if len(types) != 2:
            raise TypeError(f"give both types, as in `Stream[Request, Item]({self.name!r})`")
        generic: Any = Opening
        opening: Opening = generic[types](self.name, raises=self.raises, read_only=self.read_only)
        opening.stream = self
        return opening


class Opening(Method[Any, Any]):
    """The call that opens a stream. Its response type is that of the items."""

    stream: Stream[Any, Any]


def opening_of(stream: Stream[Any, Any]) -> Opening:
    """Raises TypeError for anything but a stream with its types."""
    if not isinstance(stream, Stream):
        raise TypeError(f"expected a `Stream`, got {stream!r:.100}")
    return stream._opening  # noqa: SLF001 - a public attribute would have to be kept


def declaration_of(method: Method[Any, Any]) -> Method[Any, Any] | Stream[Any, Any]:
    """Return what the program has declared."""
    return method.stream if isinstance(method, Opening) else method
