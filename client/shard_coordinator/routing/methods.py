"""`Method`, which names a call and its types, and turns an owner's answer into a value or error."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Final

import msgspec

from shard_coordinator import errors
from shard_coordinator.link.call_frames import UNREADABLE, Answer, Outcome, without_controls
from shard_coordinator.values.codec import ValueCodec
from shard_coordinator.values.errors import rebuild_error

_NAME_CHARS_MAX: Final = 64
_REMEMBER_MIN_S: Final = 3600.0
_REMEMBER_MAX_S: Final = 30 * 366 * 86_400.0
_ERRORS: Final[Mapping[int, tuple[type[errors.ShardCoordinatorError], str]]] = {
    Outcome.FAILED: (errors.CallFailed, "handler_failed"),
    Outcome.NOT_SAVED: (errors.CallFailed, "not_saved"),
    Outcome.OVERLOADED: (errors.Overloaded, "overloaded"),
    Outcome.UNKNOWN_METHOD: (errors.CallRefused, "unknown_method"),
    Outcome.BAD_REQUEST: (errors.CallRefused, "bad_request"),
    Outcome.INTERRUPTED: (errors.StreamInterrupted, "interrupted"),
    Outcome.NO_STATE: (errors.Unavailable, "state_unavailable"),
    Outcome.NOT_ONCE: (errors.CallRefused, "not_once"),
    Outcome.OTHER_REQUEST: (errors.CallRefused, "other_request"),
    Outcome.ERASED: (errors.CallFailed, "answer_deleted"),
}


class Method[Request, Response]:
    """A call that routers send with `Router.ask`, and that executors serve with `Executor.serve`.

        deposit = Method[Deposit, Balance]("deposit", raises=(AccountClosed,))

    Declare it in a module that both sides import. The two types are any that msgspec can decode,
    such as dataclasses, containers and None, or Pydantic models. A value arrives equal, or its
    sender gets an error that names the part. Encoded, it has at most 16 MiB. A reader drops the
    fields that its type lacks, so give a new field a default.

    A subclass in a request keeps its class. If the owner has not imported that, the call is
    refused, unless the subclass only adds methods. A reader's `__post_init__` runs, but changes no
    field of a record that has been through the sender's. A time in a zone without a name, such as
    dateutil's `tzlocal`, keeps only its offset. Where the type is `Any`, an enum of texts or
    integers and a named tuple keep their class only if the reader has imported it.

    Args:
        name: Identifies the method in its namespace, in up to 64 characters.
        raises: The handler's exceptions that reach the caller as they are. An argument or
            attribute that is no standard value, enum, record or exception becomes text, and a note
            names it. Pydantic's errors lose their inputs. Any other exception becomes `CallFailed`.
        read_only: The answer does not wait for a save of the handler's own changes. Like the
            response to a GET, it still shows no change for whose save another call waits.
        once: The handler runs as a transaction, which also saves the call's ID and answer, of at
            most 1 MiB. A repeat gets that answer, so the router repeats the call until it knows the
            outcome. The handler can run again if its change was not saved. It needs a `SqlStore`.
        remember_s: With `once`, for how long the owner keeps a program's `id` at least, from an
            hour to 30 years. Defaults to a day. A later repeat counts as a new call.
        former_names: Its handler also gets the calls and waiting messages that have these names,
            and their IDs count as its own.

    """

    _types: tuple[Any, ...] = ()

    def __init__(
        self,
        name: str,
        *,
        raises: tuple[type[Exception], ...] = (),
        read_only: bool = False,
        once: bool = False,
        remember_s: float = 86_400.0,
        former_names: Sequence[str] = (),
    ) -> None:
        if isinstance(former_names, str):
            raise TypeError(f"`former_names` must be a list of names, got {former_names!r:.100}")
        for one in (name, *former_names):
            _check_name(one)
        _check_errors(raises)
        if once and read_only:
            raise ValueError("a `read_only` method has no effect, so it needs no `once`")
        if not _REMEMBER_MIN_S <= remember_s <= _REMEMBER_MAX_S:
            raise ValueError(f"remember_s must be from an hour to 30 years, got {remember_s!r}")
        self.name: Final = name
        self.raises: Final = tuple(raises)
        self.read_only: Final = read_only
        self.once: Final = once
        self.remember_s: Final = remember_s
        self.former_names: Final = tuple(former_names)

    if TYPE_CHECKING:

        def _as_function(self, request: Request) -> Response:
            """Without a use of `Request`, type checkers would accept any request."""

    else:

        def __class_getitem__(cls, types: object) -> GenericAlias:
            return _WithTypes(cls, types)

    def __repr__(self) -> str:
        return f"Method({self.name!r})"

    @cached_property
    def _codecs(self) -> tuple[ValueCodec, ValueCodec]:
        """They are made at the first use, because a type may name a class that is defined later."""
        if len(self._types) != 2:
            raise TypeError(f"give both types, as in `Method[Request, Response]({self.name!r})`")
        request, response = self._types
        return (
            ValueCodec(request, self.name, is_request=True),
            ValueCodec(response, self.name, is_request=False),
        )


class _WithTypes(GenericAlias):
    """`Method[Request, Response]`, which gives its types to the methods that it creates."""

    def __call__(self, *args: Any, **options: Any) -> Any:
        method = super().__call__(*args, **options)  # type: ignore[misc]
        method._types = self.__args__  # noqa: SLF001 - same module
        return method


def _check_name(name: object) -> None:
    if not (isinstance(name, str) and 0 < len(name) <= _NAME_CHARS_MAX and name.isprintable()):
        raise ValueError(
            f"a method's name must have 1 to {_NAME_CHARS_MAX} printable characters,"
            f" got {name!r:.100}"
        )


def _check_errors(raises: object) -> None:
    if not isinstance(raises, tuple | list):
        raise TypeError(f"`raises` must be a tuple of exception classes, got {raises!r}")
    for kind in raises:
        if not (isinstance(kind, type) and issubclass(kind, Exception)):
            raise TypeError(f"`raises` must be a tuple of exception classes, but has {kind!r}")
        if issubclass(kind, errors.ShardCoordinatorError):
            raise TypeError(
                f"`raises` cannot have {kind.__name__}, because the kit's errors say whether a call"
                " has begun; raise an exception of your own instead"
            )


def codecs_of(method: Method[Any, Any]) -> tuple[ValueCodec, ValueCodec]:
    """Return those of the request and the response. Raises TypeError for an unusable method."""
    if not isinstance(method, Method):
        raise TypeError(f"expected a `Method`, got {method!r:.100}")
    return method._codecs  # noqa: SLF001 - a public attribute would have to be kept


def read_answer[R](method: Method[Any, R], key: str, answer: Answer) -> R:
    """Return the handler's value, or raise the call's error."""
    if answer.outcome:
        raise error_of(method, key, answer)
    try:
        response: R = method._codecs[1].decode(answer.value)  # noqa: SLF001 - as above
    except Exception as error:  # a `__post_init__` can raise anything
        detail = f"{method.name!r} has run for {key!r}, but its response does not fit: {error}"
        raise errors.CallFailed(without_controls(detail), reason="bad_response") from error
    return response


def error_of(method: Method[Any, Any], key: str, answer: Answer) -> Exception:
    """Return the error of an answer without a response."""
    call = f"{method.name!r} for {key!r}"
    if answer.outcome != Outcome.RAISED:
        kind, reason = _ERRORS.get(answer.outcome, (errors.OutcomeUnknown, ""))
        text = without_controls(answer.value.decode(errors="replace"))
        return kind(f"{call}: {text}", reason=reason)
    try:
        described = msgspec.msgpack.decode(answer.value)
        error = rebuild_error(described, method.raises)
        name = described["classes"][0][1] if described["classes"] else "Exception"
    except (*UNREADABLE, TypeError, LookupError):
        error, name = None, "an error"
    if error is None or isinstance(error, errors.ShardCoordinatorError):
        detail = f"{call} raised {name}, which this side's `raises` lacks or cannot rebuild"
        return errors.CallFailed(without_controls(detail), reason="handler_failed")
    return error
