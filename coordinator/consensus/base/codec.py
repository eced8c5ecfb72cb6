"""Encode and validate Raft messages as msgpack.

Only plain data and a fixed set of message types are accepted, so decoding cannot run code.
"""

from collections.abc import Mapping
from typing import Any, BinaryIO, Final

import msgpack

FRAME_BYTES_MAX: Final = 8 << 20
"""Size limit of a frame. It exceeds the largest append: a 2 MiB batch, a final 1 MiB entry and
per-entry overhead."""
FRAME_HEADER_BYTES: Final = 4
HANDSHAKE_BYTES_MAX: Final = 16 << 10
"""Largest frame from an unidentified peer. Fits a hello that lists every moved member."""

SCAN_BYTES: Final = 64 << 10
"""Input above this size is scanned for false length fields before it is decoded. The scan adds a
twelfth to the decoding time."""
NUMBER_MAX: Final = 1 << 62
"""Largest term or index, leaving room to increment it."""
NAMES_MAX: Final = 64
TEXT_MAX: Final = 512

Message = dict[str, Any]


class Malformed(Exception):  # noqa: N818
    """The bytes do not match the expected format."""


_INT = (int,)
_BOOL = (bool,)
_BYTES = (bytes,)
_STR = (str,)
_MAP = (dict,)
_NONE = type(None)

# Field types by message type. A field in neither table is rejected.
REQUIRED_FIELDS: Final[Mapping[str, Mapping[str, tuple[type, ...]]]] = {
    "append_entries": {"term": _INT, "commit_index": _INT},
    "next_node_idx": {"next_node_idx": _INT, "reset": _BOOL, "success": _BOOL},
    "request_vote": {"term": _INT, "last_log_index": _INT, "last_log_term": _INT},
    "response_vote": {"term": _INT},
    "timeout_now": {"term": _INT},
    "apply_command": {"command": _BYTES},
    "apply_command_response": {"request_id": _INT},
    "higher_term": {"term": _INT},
    "pre_vote": {"term": _INT, "round": _INT, "last_log_index": _INT, "last_log_term": _INT},
    "pre_vote_ok": {"term": _INT, "round": _INT},
    "rejoin": {"nonce": _STR, "views": _MAP},
    "rejoin_ack": {
        "nonce": _STR,
        "own": _STR,
        "term": _INT,
        "fresh": _BOOL,
        "admitted": _BOOL,
        "views": _MAP,
    },
    "proceed": {"nonces": _MAP},
    "members": {"members": _STR},
    "admitted": {},
    "outdated": {},
    "probe": {"id": _INT, "term": _INT},
    "probe_ack": {"id": _INT, "term": _INT},
    "ping": {},
    "read_index": {"id": _INT},
    "read_index_ack": {"id": _INT},
    "measure": {"id": _INT},
    "measure_ok": {"id": _INT},
    "echo": {"id": _INT},
    "echo_ack": {"id": _INT},
    "streams": {"frames": (tuple,)},
}
OPTIONAL_FIELDS: Final[Mapping[str, Mapping[str, tuple[type, ...]]]] = {
    "append_entries": {
        "entries": (tuple,),
        "prevLogIdx": (int, _NONE),
        "prevLogTerm": (int, _NONE),
        "serialized": (tuple, _NONE),
        "transmission": _STR,
        "data": _BYTES,
        "members": _STR,
    },
    "apply_command": {"request_id": _INT},
    "apply_command_response": {"error": _INT, "log_idx": _INT, "log_term": _INT},
    "rejoin_ack": {"adopts": _BOOL, "members": _STR, "latest": _STR},
    "request_vote": {"transfer": _BOOL, "recovery": _MAP},
    "pre_vote": {"recovery": _MAP},
    "admitted": {"nonce": _STR},
    "ping": {"moved": _MAP, "members": (tuple,), "links": (tuple,)},
    "read_index_ack": {"term": _INT, "index": _INT},
}
NONCE_FIELDS: Final = {
    "rejoin": "views",
    "rejoin_ack": "views",
    "proceed": "nonces",
    "pre_vote": "recovery",
    "request_vote": "recovery",
}
"""By message type, the field that maps member names to nonces."""
_STAMP: Final = {"type": _STR, "stamp": _INT}


def pack(value: object) -> bytes:
    """Encode plain data. Raises TypeError for anything else."""
    packed: bytes = msgpack.packb(value, use_bin_type=True)
    return packed


def unpack(data: bytes | memoryview) -> Any:
    """Decode plain data. Arrays become tuples, because PySyncObj compares entries as tuples."""
    try:
        if len(data) > SCAN_BYTES:
            # Without the scan, nested false lengths cost one second and 200 MB per frame.
            scanner = msgpack.Unpacker(max_buffer_size=len(data))
            scanner.feed(data)
            scanner.skip()
        return msgpack.unpackb(
            data, use_list=False, strict_map_key=True, max_ext_len=0, ext_hook=_refuse_extension
        )
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise Malformed(f"invalid msgpack: {type(error).__name__}") from error


def _refuse_extension(code: int, _data: bytes) -> Any:
    raise ValueError(f"extension type {code}")


def decode_message(data: bytes | memoryview) -> Message:
    """Decode and validate one message. Raises Malformed."""
    message = unpack(data)
    if type(message) is not dict:
        raise Malformed("a message must be a map")
    kind = message.get("type")
    required = REQUIRED_FIELDS.get(kind) if isinstance(kind, str) else None
    if required is None or not isinstance(kind, str):
        raise Malformed("unknown message type")
    for field, kinds in required.items():
        value = message.get(field, ...)
        if type(value) not in kinds or (kinds is _INT and not 0 <= value <= NUMBER_MAX):
            raise Malformed(f"{kind}.{field} is missing or invalid")
    if len(message) > len(required) + 1:
        _check_optional(kind, message, required)
    if kind == "append_entries":
        _check_append(message)
    elif kind in NONCE_FIELDS:
        _check_names(kind, message.get(NONCE_FIELDS[kind], {}))
    return message


def _check_optional(kind: str, message: Message, required: Mapping[str, Any]) -> None:
    allowed = OPTIONAL_FIELDS.get(kind, {})
    for field, value in message.items():
        if field in required:
            continue
        kinds = _STAMP.get(field) or allowed.get(field)
        if (
            kinds is None
            or type(value) not in kinds
            or (type(value) is int and not 0 <= value <= NUMBER_MAX)
        ):
            raise Malformed(f"{kind}.{str(field)[:32]} is unexpected or invalid")


def _check_append(message: Message) -> None:
    for entry in message.get("entries", ()):
        if (
            type(entry) is not tuple
            or len(entry) != 3
            or type(entry[0]) is not bytes
            or type(entry[1]) is not int
            or type(entry[2]) is not int
            or not entry[0]
            or not 0 <= entry[1] <= NUMBER_MAX
            or not 0 <= entry[2] <= NUMBER_MAX
        ):
            raise Malformed("an entry must be (command, index, term)")
    chunk = message.get("serialized")
    if chunk is not None and tuple(map(type, chunk)) != (bytes, bool, bool):
        raise Malformed("a chunk must be (data, is_first, is_last)")


def _check_names(kind: str, names: Message) -> None:
    if len(names) > NAMES_MAX or not all(
        type(name) is str and type(nonce) is str and len(name) + len(nonce) <= TEXT_MAX
        for name, nonce in names.items()
    ):
        raise Malformed(f"{kind}: names and nonces must be short strings")


class PickleReplacement:
    """Replaces PySyncObj's pickle module, so that no pickle is ever loaded."""

    @staticmethod
    def dumps(value: object, _protocol: int | None = None) -> bytes:
        """Encode plain data."""
        return pack(value)

    @staticmethod
    def loads(data: bytes) -> Any:
        """Decode plain data."""
        return unpack(data)

    @staticmethod
    def dump(value: object, file: BinaryIO, _protocol: int | None = None) -> None:
        """Encode plain data to a file."""
        file.write(pack(value))

    @staticmethod
    def load(file: BinaryIO) -> Any:
        """Decode plain data from a file."""
        return unpack(file.read())

    @staticmethod
    def to_bytes(data: str | bytes) -> bytes:
        """Convert a snapshot chunk to bytes."""
        return data.encode() if isinstance(data, str) else data
