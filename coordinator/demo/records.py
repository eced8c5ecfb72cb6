"""Record files that survive when their writer is killed.

Each line is a separate unbuffered write, which the kernel keeps if the process dies.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec


class RecordWriter[T]:
    """Appends records to a file, one JSON line each."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._encoder = msgspec.json.Encoder()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        os.close(self._file)

    def write(self, *records: T) -> None:
        """Append without buffering."""
        if records:
            os.write(self._file, b"".join(self._encoder.encode(one) + b"\n" for one in records))


def read_records[T](paths: list[Path], kind: type[T]) -> Iterator[T]:
    """Read every record in these files, skipping a truncated last line."""
    decoder = msgspec.json.Decoder(kind)
    for path in paths:
        for line in path.read_bytes().splitlines(keepends=True):
            if line.endswith(b"\n"):
                yield decoder.decode(line)
