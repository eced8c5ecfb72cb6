"""Encodes response bodies and decodes request bodies, as JSON or msgpack."""

import json  # noqa: TID251 - orjson and msgspec cannot report duplicate keys
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from types import ModuleType
from typing import Any, Final

import msgpack
import msgspec
from aiohttp import hdrs

from coordinator.api.http.null_collections import without_null_collections
from coordinator.api.http.problems import ApiError, invalid
from coordinator.config.loader import describe_choices

JSON: Final = "application/json"
MSGPACK: Final = "application/msgpack"

_to_json = msgspec.json.Encoder().encode
_to_msgpack = msgspec.msgpack.Encoder().encode


def encode(record: object, *, as_msgpack: bool = False) -> bytes:
    """Encode a record."""
    return _to_msgpack(record) if as_msgpack else _to_json(record)


class ChunkedEncoder:
    """Encodes a record with one very large mapping, a part at a time.

    The parts are kept compressed until they are read, which saves 40 MB per million shards.
    """

    def __init__(self, *, as_msgpack: bool) -> None:
        self._as_msgpack = as_msgpack
        self._chunks: list[bytes] = []
        self._count = 0

    def add(self, entries: Mapping[str, object]) -> None:
        """Encode more entries of the mapping. Keys must not repeat."""
        if entries:
            comma = b"," if self._count and not self._as_msgpack else b""
            self._chunks.append(zlib.compress(comma + self._encode_entries(entries), 1))
            self._count += len(entries)

    def finish(self, record: msgspec.Struct, field: str) -> Iterator[bytes]:
        """Return the encoded record, with the added entries as one of its several fields."""
        others = msgspec.structs.asdict(record)
        del others[field]
        before, name = self._encode_entries(others), encode(field, as_msgpack=self._as_msgpack)
        chunks = map(zlib.decompress, self._chunks)
        if self._as_msgpack:
            return chain(
                [_map_header(len(others) + 1), before, name, _map_header(self._count)], chunks
            )
        return chain([b"{", before, b",", name, b":{"], chunks, [b"}}"])

    def _encode_entries(self, entries: Mapping[str, object]) -> bytes:
        """Encode a mapping without its header or braces."""
        encoded = encode(entries, as_msgpack=self._as_msgpack)
        return encoded[len(_map_header(len(entries))) :] if self._as_msgpack else encoded[1:-1]


def _map_header(count: int) -> bytes:
    """Return the msgpack header of a map with `count` entries."""
    header: bytes = msgpack.Packer().pack_map_header(count)
    return header


_ERROR_LOCATION: Final = re.compile(r"(.*?)(?: - at (?:`key` in )?`\$(.*)`)?", re.DOTALL)
_GOT_NULL: Final = re.compile(r"Expected `[^`]*`, got `(null|None)`")  # in JSON and in msgpack
_ERROR_CHARS_MAX: Final = 400
DECODE_ERRORS: Final = (msgspec.DecodeError, RecursionError, ValueError)

Decode = Callable[[Mapping[str, str], bytes], Any]
"""Decodes a body, given the request headers. Raises `ApiError` if it is invalid."""


def make_decoder(
    record: type, *, has_msgpack: bool, is_optional: bool, unique_keys: bool
) -> Decode:
    """Build a decoder for a record type. An optional body that is empty decodes like `{}`."""
    decoders: dict[ModuleType, Any] = {msgspec.json: msgspec.json.Decoder(record)}
    if has_msgpack:
        decoders[msgspec.msgpack] = msgspec.msgpack.Decoder(record)
    check_keys = json.JSONDecoder(object_pairs_hook=_reject_duplicate_keys).decode

    def decode(headers: Mapping[str, str], payload: bytes) -> Any:
        if not payload and is_optional:
            payload, media = b"{}", JSON
        else:
            media = headers.get(hdrs.CONTENT_TYPE, "")
        codec = msgspec.json if media == JSON else codec_for(media, has_msgpack=has_msgpack)
        try:
            try:
                body = decoders[codec].decode(payload)
            except msgspec.ValidationError as error:
                body = _decode_with_nulls(payload, record, codec, error)
            # A single key has no duplicate.
            if unique_keys and codec is msgspec.json and payload.count(b":") > 1:
                check_keys(payload.decode())
        except DECODE_ERRORS as error:
            raise body_error(record, error) from None
        return body

    return decode


def codec_for(media: str, *, has_msgpack: bool) -> ModuleType:
    """Return `msgspec.json` or `msgspec.msgpack` for a `Content-Type`, or raise `ApiError`."""
    if has_msgpack and media == MSGPACK:
        return msgspec.msgpack
    if _is_json(media):
        return msgspec.json
    raise ApiError(
        "unsupported_media",
        f"unsupported Content-Type {media[:100] or '(missing)'}; send {JSON}"
        + (f" or {MSGPACK}" if has_msgpack else ""),
    )


def decode_value(value: msgspec.Raw, expected: Any, codec: ModuleType) -> Any:
    """Decode a part of a body. Raises one of `DECODE_ERRORS` if it is invalid."""
    try:
        return codec.decode(value, type=expected)
    except msgspec.ValidationError as error:
        return _decode_with_nulls(bytes(value), expected, codec, error)


def _decode_with_nulls(
    payload: bytes, record: type, codec: ModuleType, error: msgspec.ValidationError
) -> Any:
    """Decode a body again if `error` is about a null. Otherwise raise `error`."""
    if not _GOT_NULL.match(str(error)):
        raise error
    return codec.decode(without_null_collections(payload, record, codec), type=record)


def body_error(record: type, error: Exception, within: str = "") -> ApiError:
    """Describe one of `DECODE_ERRORS`. `within` is the path of the part that was decoded."""
    text = str(error) or type(error).__name__
    if len(text) > _ERROR_CHARS_MAX:  # it quotes a value, and ends with the location
        text = f"{text[: _ERROR_CHARS_MAX // 2]}...{text[-_ERROR_CHARS_MAX // 2 :]}"
    match = _ERROR_LOCATION.fullmatch(text)
    if match is None or not isinstance(error, msgspec.ValidationError):
        return invalid("body", text)
    message, location = match[1], match[2] or ""
    if within:  # an index would count from the start of the part
        location = re.sub(r"^\[\d+\]", "[...]", location)
    path = (within + location).removeprefix(".") or "body"
    value = message.removeprefix("Invalid enum value ")
    if value != message and (choices := describe_choices(record, *path.split("."))):
        message = f"must be {choices}, not {value[:100]}"
    return invalid(path, message.replace("`", "'"))


def _is_json(media: str) -> bool:
    kind, _, rest = media.partition(";")
    if kind.strip().lower() != JSON:
        return False
    charset = rest.strip().lower().replace('"', "")
    return charset in {"", "charset=utf-8", "charset=utf8"}


def _reject_duplicate_keys(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    table = dict(pairs)
    if len(table) != len(pairs):
        ((duplicate, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"the key {duplicate[:100]!r} appears twice in one object")
    return table
