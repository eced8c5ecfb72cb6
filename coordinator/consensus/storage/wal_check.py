"""Detect corruption in the middle of a SQLite write-ahead log (WAL).

SQLite stops at the first frame with a bad checksum and silently drops the rest. That is correct
after a crash, which can tear only the last transaction. If complete transactions follow the bad
frame, synced data was damaged. Unlike `commit_record`, this check also finds damage to the writes
just before a power failure, and in the journals of earlier releases.

File format: https://www.sqlite.org/fileformat2.html#the_write_ahead_log
"""

import os
import struct
from pathlib import Path
from typing import Final

HEADER_BYTES: Final = 32
FRAME_HEADER_BYTES: Final = 24
MAGIC: Final = (0x377F0682, 0x377F0683)
LOST_HEADERS_MAX: Final = 100
"""A new WAL gets a random salt, so only a salt that is slightly higher shows a later use."""


def find_wal_damage(path: Path) -> str | None:
    """Describe the damage. Return None if the WAL is intact, absent or only torn at its end."""
    if not path.exists():
        return None
    data = path.read_bytes()
    if len(data) <= HEADER_BYTES:
        return None  # a crash while writing the header: nothing was synced yet
    magic, _, page_bytes = struct.unpack_from(">III", data)
    order = ">" if magic & 1 else "<"
    sums = _checksum(data[:24], order, (0, 0))
    if magic not in MAGIC or sums != struct.unpack_from(">II", data, 24):
        return "has a damaged header"
    salt = data[16:24]
    first_bad, later_commits = None, 0
    size = FRAME_HEADER_BYTES + page_bytes
    for number, offset in enumerate(range(HEADER_BYTES, len(data) - size + 1, size)):
        frame_salt = data[offset + 8 : offset + 16]
        if first_bad is None:
            page = offset + FRAME_HEADER_BYTES
            sums = _checksum(data[offset : offset + 8], order, sums)
            sums = _checksum(data[page : page + page_bytes], order, sums)
            if frame_salt != salt or sums != struct.unpack_from(">II", data, offset + 16):
                first_bad = number
        is_recent = frame_salt == salt or _is_from_later_use(frame_salt, salt)
        is_commit = data[offset + 4 : offset + 8] != b"\0\0\0\0"
        if first_bad is not None and is_recent and is_commit:
            later_commits += 1
    # Allow one commit frame, which may belong to the torn transaction itself.
    return f"is damaged at frame {first_bad}" if later_commits > 1 else None


def _is_from_later_use(frame_salt: bytes, header_salt: bytes) -> bool:
    """Whether the frame was written after a newer header, which the disk has lost.

    SQLite reuses the file from the start, and adds one to the salt's first half each time.
    """
    uses = (int.from_bytes(frame_salt[:4]) - int.from_bytes(header_salt[:4])) & 0xFFFFFFFF
    return 0 < uses <= LOST_HEADERS_MAX


def read_salt(descriptor: int) -> bytes:
    """Return the WAL's salt, which changes with the first commit after each checkpoint."""
    return os.pread(descriptor, 8, 16)


def _checksum(data: bytes, order: str, sums: tuple[int, int]) -> tuple[int, int]:
    first, second = sums
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second
