"""What the fuzz targets have in common."""

import asyncio
import os
import tempfile
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

_RAM: Final = "/dev/shm"  # noqa: S108 - only as the parent of a temporary folder


class Target(NamedTuple):
    """One decoder under test."""

    check: Callable[[bytes], None]
    """Accepts any bytes, and raises if the decoder misbehaves."""
    modules: tuple[str, ...]
    """The modules or packages whose branches guide the fuzzer."""
    seeds: Sequence[bytes]


def text_of(data: bytes) -> str:
    """Decode bytes as Python decodes arguments and environment variables."""
    return data.decode(errors="surrogateescape")


def lines_of(data: bytes, count: int) -> list[bytes]:
    """Split the input into exactly `count` lines. The last one has the rest."""
    lines = data.split(b"\n", count - 1)
    return lines + [b""] * (count - len(lines))


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """Yield a temporary folder, if possible one whose syncs cost nothing."""
    with tempfile.TemporaryDirectory(dir=_RAM if os.access(_RAM, os.W_OK) else None) as folder:
        yield Path(folder)


def run(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine on a loop of its own. No callback may fail, and no task may be left."""
    failures: list[dict[str, Any]] = []
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda _, context: failures.append(context))
    try:
        result = loop.run_until_complete(coroutine)
        assert not asyncio.all_tasks(loop)
    finally:
        loop.close()
    assert not failures, failures
    return result
