"""Decodes a large request body in slices, between which other work runs.

One call of msgspec takes over a second for 16 MiB of small entries, and checks the length of a map
only after it has built it. A thread would not help, because the call holds the GIL. But msgspec
skips a value many times faster than it builds one. A large record is therefore first split into its
encoded fields, and a large list or map into parts. msgspec still decodes and validates them.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from types import GenericAlias, ModuleType, NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec
from aiohttp import hdrs
from msgspec import Raw, Struct

from coordinator.api.http.collection_parts import json_parts, msgpack_parts
from coordinator.api.http.encoding import DECODE_ERRORS, body_error, codec_for, decode_value
from coordinator.api.http.problems import invalid

SLICE_BYTES: Final = 256 << 10
"""A value of up to this size is decoded in one call."""

PartFilter = Callable[[str, Any], Any]
"""Given the path of a large list or map and some of its entries, returns those to keep."""

_COLLECTIONS: Final = (dict, list, tuple)
_FIRST_BYTES: Final = {
    (msgspec.json, True): b"{",
    (msgspec.json, False): b"[",
    (msgspec.msgpack, True): bytes([*range(0x80, 0x90), 0xDE, 0xDF]),
    (msgspec.msgpack, False): bytes([*range(0x90, 0xA0), 0xDC, 0xDD]),
}
"""How a collection can begin, by its format and whether it is a map."""
_fields: Final = cache(msgspec.structs.fields)


async def decode_in_slices(
    record: type, headers: Mapping[str, str], payload: bytes, keep: PartFilter
) -> Any:
    """Decode a JSON or msgpack body. Raises `ApiError` if it is invalid."""
    codec = codec_for(headers.get(hdrs.CONTENT_TYPE, ""), has_msgpack=True)
    try:
        return await _Decoder(record, codec, keep).decode(Raw(payload), record, "")
    except DECODE_ERRORS as error:
        raise body_error(record, error) from None


@dataclass(frozen=True, slots=True)
class _Decoder:
    """Decodes the values of one body. A `path` is a value's location, as errors show it."""

    record: type
    codec: ModuleType
    keep: PartFilter

    async def decode(self, value: Raw, expected: Any, path: str) -> Any:
        if len(value) > SLICE_BYTES:
            await asyncio.sleep(0)
            bare, length_max = _unwrap(expected)
            if get_origin(bare) in _COLLECTIONS and self._begins_like(value, bare):
                return await self._decode_collection(value, bare, length_max, path)
            if isinstance(bare, type) and issubclass(bare, Struct):
                return await self._decode_record(value, bare, path)
        return self._decode_at_once(value, expected, path)

    def _decode_at_once(self, value: Raw, expected: Any, path: str) -> Any:
        try:
            return decode_value(value, expected, self.codec)
        except msgspec.ValidationError as error:
            raise body_error(self.record, error, path) from None

    def _begins_like(self, value: Raw, collection: Any) -> bool:
        """Return whether the value is of this kind. If not, decoding fails at its first byte."""
        return memoryview(value)[0] in _FIRST_BYTES[self.codec, get_origin(collection) is dict]

    async def _decode_record(self, value: Raw, record: type[Struct], path: str) -> Struct:
        encoded = self._decode_at_once(value, _with_encoded_fields(record), path)
        null, decoded = Raw(self.codec.encode(None)), {}
        for field in _fields(record):
            given = getattr(encoded, field.name)
            if not given or (given == null and get_origin(_unwrap(field.type)[0]) in _COLLECTIONS):
                continue
            if len(given) > SLICE_BYTES // 16:  # many fields of medium size add up
                await asyncio.sleep(0)
            location = f"{path}.{field.name}".removeprefix(".")
            decoded[field.name] = await self.decode(given, field.type, location)
        return record(**decoded)

    async def _decode_collection(
        self, value: Raw, collection: Any, length_max: int | None, path: str
    ) -> Any:
        kind = get_origin(collection)
        entries: Any = {} if kind is dict else []
        add = entries.update if kind is dict else entries.extend
        for part in self._split(bytes(value), is_map=kind is dict):
            add(self.keep(path, await self._decode_part(Raw(part), collection, path)))
            if length_max is not None and len(entries) > length_max:
                name = "object" if kind is dict else "array"
                raise invalid(path, f"Expected '{name}' of length <= {length_max}")
            await asyncio.sleep(0)
        return tuple(entries) if kind is tuple else entries

    def _split(self, encoded: bytes, *, is_map: bool) -> Iterator[bytes]:
        if self.codec is msgspec.json:
            return json_parts(encoded, SLICE_BYTES // 2)
        return msgpack_parts(encoded, SLICE_BYTES // 2, is_map=is_map)

    async def _decode_part(self, part: Raw, collection: Any, path: str) -> Any:
        if len(part) <= SLICE_BYTES:
            return self._decode_at_once(part, collection, path)
        # Its last entry is large, and may need slices itself.
        entries = self._decode_at_once(part, _with_encoded_entries(collection), path)
        types, path = get_args(collection), f"{path}[...]"
        if isinstance(entries, dict):
            return {key: await self.decode(raw, types[1], path) for key, raw in entries.items()}
        return [await self.decode(raw, types[0], path) for raw in entries]


def _unwrap(expected: Any) -> tuple[Any, int | None]:
    """Return a type without `| None` and constraints, and its greatest allowed length."""
    origin, args = get_origin(expected), get_args(expected)
    if origin in {Union, UnionType} and args[1:] == (NoneType,):
        return _unwrap(args[0])
    return (args[0], args[1].max_length) if origin is Annotated else (expected, None)


def _with_encoded_entries(collection: Any) -> Any:
    if get_origin(collection) is dict:
        return GenericAlias(dict, (get_args(collection)[0], Raw))
    return list[Raw]


@cache
def _with_encoded_fields(record: type[Struct]) -> type[Struct]:
    return msgspec.defstruct(
        record.__name__,
        [(f.name, Raw) if f.required else (f.name, Raw, Raw()) for f in _fields(record)],
        kw_only=True,
        forbid_unknown_fields=record.__struct_config__.forbid_unknown_fields,
    )
