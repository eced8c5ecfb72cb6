"""A fence in an object store with conditional writes (`If-Match`), such as S3.

There are no transactions across objects, so each object stores its own epoch. A new owner reads
with `take_over`, which rewrites the object with the new epoch to lock out the previous owner.

An object without an epoch has epoch 0. A missing one gets the placeholder `ABSENT`, so that the
previous owner cannot create it. Code that reads the bucket directly must treat that as missing. A
write raises `Contended` after five conflicts in a row.
"""

from typing import Final, Protocol

from shard_coordinator.errors import Contended
from shard_coordinator.fencing.awaitables import reject_awaitable
from shard_coordinator.fencing.tokens import Owned, Token, fenced_out

_HEADER: Final = b"epoch "
_DIGITS_MAX: Final = 16  # an epoch is below 2^53
# Attempts per conditional write. Conflicts are rare: the previous owner's last write, or a request
# that the client repeated.
TRIES_MAX: Final = 5
# Stored format: the payload of an object that was taken over before it existed.
ABSENT: Final = b"\x00shard-coordinator:absent\x00"
_USE_BLOCKING: Final = (
    "the object store's get() and put() must be blocking; in async code, use a blocking client"
    " and call the fence with asyncio.to_thread()"
)


class ConditionalObjects(Protocol):
    """The two blocking operations that the fence needs from an object store."""

    def get(self, name: str) -> tuple[bytes, str] | None:
        """Body and ETag, or None when there is no such object."""
        ...

    def put(self, name: str, body: bytes, etag: str | None) -> bool:
        """Write if the ETag matches (None: if the object is absent); return whether it did."""
        ...


def sealed(token: Owned, payload: bytes) -> bytes:
    """An object body: a header line with the token's epoch, then the payload."""
    return b"%s%d\n%s" % (_HEADER, token.epoch, payload)


def opened(body: bytes) -> tuple[int, bytes]:
    """The epoch and payload of a body. A body without a header has epoch 0."""
    line, newline, payload = body.partition(b"\n")
    digits = line.removeprefix(_HEADER)
    is_sealed = line.startswith(_HEADER) and newline and len(digits) <= _DIGITS_MAX
    return (int(digits), payload) if is_sealed and digits.isdigit() else (0, body)


def take_over(objects: ConditionalObjects, name: str, owned: Owned) -> bytes | None:
    """Lock lower epochs out of an object and return its payload, or None if it has none yet.

    A missing object is created with the payload `ABSENT`, so a previous owner cannot create it.
    """
    token = Token.of(owned)
    for _ in range(TRIES_MAX):
        epoch, payload, etag = _read(objects, name)
        if token.epoch < epoch:
            raise fenced_out(token, epoch)
        if epoch == token.epoch or _write(objects, name, sealed(token, payload), etag):
            return None if payload == ABSENT else payload
    raise Contended(f"object {name!r} had {TRIES_MAX} write conflicts; check for other writers")


def put(objects: ConditionalObjects, name: str, owned: Owned, payload: bytes) -> None:
    """Write an object, or raise `FencedOut` if it has a higher epoch."""
    if payload == ABSENT:
        raise ValueError(f"cannot write object {name!r}: the payload objects.ABSENT is reserved")
    token = Token.of(owned)
    for _ in range(TRIES_MAX):
        epoch, _, etag = _read(objects, name)
        if token.epoch < epoch:
            raise fenced_out(token, epoch)
        if _write(objects, name, sealed(token, payload), etag):
            return
    raise Contended(f"object {name!r} had {TRIES_MAX} write conflicts; check for other writers")


def _read(objects: ConditionalObjects, name: str) -> tuple[int, bytes, str | None]:
    found = objects.get(name)
    reject_awaitable(found, _USE_BLOCKING)
    return (0, ABSENT, None) if found is None else (*opened(found[0]), found[1])


def _write(objects: ConditionalObjects, name: str, body: bytes, etag: str | None) -> bool:
    is_written = objects.put(name, body, etag)
    reject_awaitable(is_written, _USE_BLOCKING)
    return is_written
