"""`--prefix-output` changes nothing but the start of each line."""

import asyncio
import os

from shard_coordinator.command import prefixed_output
from shard_coordinator.command.prefixed_output import STDOUT, prefixed


async def test_long_binary_and_unfinished_lines_arrive_whole(capfdbinary, monkeypatch):
    monkeypatch.setattr(prefixed_output, "_FLUSH_TIMEOUT_S", 60.0)
    lines = [b"x" * 200_000, b"\x8e\xff", b"", b"no line end"]

    async def write(prefix):
        async with prefixed(STDOUT, prefix) as pipe:
            await asyncio.to_thread(os.write, pipe, b"\n".join(lines))

    await asyncio.gather(write("a"), write("b"))
    output = capfdbinary.readouterr().out.splitlines()
    for prefix in (b"a", b"b"):
        assert [line[1:] for line in output if line.startswith(prefix)] == lines
