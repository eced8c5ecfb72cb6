"""What a message's body holds, before `bodies.py` protects it."""

from typing import Any, Final

import msgspec

from shard_coordinator.routing.methods import Method, codecs_of
from shard_coordinator.routing.tracing.tracers import link_to_current_span
from shard_coordinator.stored.once.bodies import VERSION
from shard_coordinator.values.dropped_fields import dropped_fields
from shard_coordinator.values.json_forms import from_json_form, to_json_form
from shard_coordinator.values.marks import Forms
from shard_coordinator.values.misfits import path_text

_REQUEST_BYTES_MAX: Final = 256 << 10


class _Body(msgspec.Struct, omit_defaults=True):
    v: int
    request: Any  # see `values/json_forms.py`
    flags: int = 0
    link: str = ""  # to its sender's span


_read: Final = msgspec.json.Decoder(_Body).decode


def body_of(method: Method[Any, Any], request: object) -> bytes:
    """Raises TypeError or ValueError unless the method's own type can read the request."""
    codec, _ = codecs_of(method)
    if len(data := codec.encode(request)) > _REQUEST_BYTES_MAX:
        raise ValueError(f"a message has at most {_REQUEST_BYTES_MAX} bytes, got {len(data)}")
    try:
        codec.decode(data)  # now, because it would hold back the later messages to its key
    except ValueError as error:
        raise ValueError(
            f"a message for {method.name!r} has an invalid request: {error}"
        ) from error
    flags, form = to_json_form(data)
    return msgspec.json.encode(_Body(VERSION, form, flags, link_to_current_span()))


def request_in(body: bytes, method: Method[Any, Any]) -> tuple[bytes, str]:
    """Return the request as a call has it, and the link. Raises unless its type can hold all of it.

    A call drops a field that its owner lacks, because its caller sees the answer. Nobody would see
    a refund of 500 arrive as the default of a renamed field.
    """
    read = _read(body)
    if read.v != VERSION:
        raise ValueError(f"its body has version {read.v}, which needs a later release")
    data, (codec, _) = from_json_form(read.flags, read.request), codecs_of(method)
    request = codec.decode(data)
    if codec.outline:
        for record, path in dropped_fields(Forms(data).root, request):
            raise ValueError(f"{type(record).__name__} lacks the field request{path_text(path)}")
    return data, read.link
