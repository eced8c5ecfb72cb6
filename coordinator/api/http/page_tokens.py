"""The tokens that say where a list of shards continues."""

import base64
import hashlib
import re
from collections.abc import Iterable
from typing import Final, NamedTuple, Self

from coordinator.api.http.problems import invalid

PATTERN: Final = r"[A-Za-z0-9_-]{0,372}"  # Fits the longest key and a revision in base64.
# No base64 of UTF-8 begins with "_".
_BY_LOAD: Final = re.compile(r"_([0-9a-f]{16})-([0-9]{1,9})-([0-9a-f]{16})")
_BY_KEY: Final = re.compile(r"([^\0]+)(?:\0([0-9]{1,18}))?")


class KeyPosition(NamedTuple):
    """A position in a list by key. Any node that has reached the revision can continue there."""

    last_key: str
    revision: int
    """The namespace's revision at the first page."""

    @classmethod
    def parse(cls, token: str) -> Self:
        """Decode a token, or raise `invalid`."""
        if _BY_LOAD.fullmatch(token):
            raise invalid("page", "belongs to a list by load; pass `sort=load` with it")
        return cls(*_decode(token))

    def __str__(self) -> str:
        return _encode(self.last_key, self.revision)


class WakePosition(NamedTuple):
    """The first entry of a page of sleeping keys. It need not exist any longer."""

    at_ms: int
    key: str

    @classmethod
    def parse(cls, token: str) -> Self:
        """Decode a token, or raise `invalid`."""
        key, at_ms = _decode(token)
        return cls(at_ms, key)

    def __str__(self) -> str:
        return _encode(self.key, self.at_ms)


def _encode(key: str, number: int) -> str:
    return base64.urlsafe_b64encode(f"{key}\0{number}".encode()).decode().rstrip("=")


def _decode(token: str) -> tuple[str, int]:
    padded = token + "=" * (-len(token) % 4)
    try:
        text = base64.b64decode(padded, altchars=b"-_", validate=True).decode()
    except ValueError:
        text = ""
    if (match := _BY_KEY.fullmatch(text)) is None:
        raise invalid("page", "is not a valid page token; use `next_page`")
    return match[1], int(match[2] or 0)


class LoadPosition(NamedTuple):
    """A position in a list by load.

    The node that keeps the list can always continue there. Any other can if its own order begins
    with the keys that the reader already has, which `checksum` shows.
    """

    name: str
    offset: int = 0
    checksum: int = 0
    """Of the keys before `offset`, in any order."""

    @classmethod
    def parse(cls, token: str) -> Self:
        """Decode a token, or raise `invalid`."""
        if (match := _BY_LOAD.fullmatch(token)) is None:
            raise invalid("page", "does not continue a list by load; omit it to start again")
        return cls(match[1], int(match[2]), int(match[3], 16))

    def after(self, keys: Iterable[str]) -> Self:
        """Return the position that follows these keys."""
        offset, checksum = self.offset, self.checksum
        for key in keys:
            offset += 1
            checksum ^= int.from_bytes(hashlib.blake2s(key.encode(), digest_size=8).digest())
        return self._replace(offset=offset, checksum=checksum)

    def __str__(self) -> str:
        return f"_{self.name}-{self.offset}-{self.checksum:016x}"
