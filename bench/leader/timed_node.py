"""Runs a coordinator node that logs each long block of its event loop, and reads those logs.

A *block* is the CPU time of the loop's thread between two runs of a short timer. Raft's timers wait
for at least that long. Other processes on the machine hardly change CPU time. A profiling signal
samples the stack, to name the code in which a block spent the most time.
"""

import asyncio
import atexit
import re
import runpy
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple
from unittest import mock

from coordinator.node import Node

PROGRAM: Final = ("-m", "bench.leader.timed_node")
TICK_S: Final = 0.005
FRAMES_NAMED: Final = 4
_LOGGED: Final = re.compile(r"loop_blocked at=(\S+) cpu_s=(\S+) where=(.*)\n")


class Block(NamedTuple):
    """A time in which a node's event loop ran no timer."""

    cpu_s: float
    node: str
    where: str
    """The server's innermost functions in the most frequent sample."""


def read_blocks(folder: Path, names: Iterable[str], since: float) -> list[Block]:
    """Return the blocks that ended after the monotonic time `since`, longest first."""
    blocks = [
        Block(float(cpu_s), name, where)
        for name in names
        for at, cpu_s, where in _LOGGED.findall((folder / f"{name}.log").read_text())
        if float(at) >= since
    ]
    return sorted(blocks, reverse=True)


class BlockTimer:
    """Logs the blocks of the running loop that are longer than `TICK_S`."""

    def __init__(self) -> None:
        self._ticked_at = time.thread_time()
        self._samples: Counter[str] = Counter()

    def start(self) -> None:
        """Start the timer and the sampling, for the rest of the process's life."""
        signal.signal(signal.SIGPROF, self._sample)
        signal.setitimer(signal.ITIMER_PROF, TICK_S, TICK_S)
        atexit.register(signal.setitimer, signal.ITIMER_PROF, 0)
        self._tick()

    def _tick(self) -> None:
        before, self._ticked_at = self._ticked_at, time.thread_time()
        if (cpu_s := self._ticked_at - before) > TICK_S:
            samples, self._samples = self._samples, Counter()
            where = max(samples, key=samples.__getitem__, default="unknown")
            sys.stderr.write(f"loop_blocked at={time.monotonic()} cpu_s={cpu_s} where={where}\n")
        asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _sample(self, _: int, innermost: FrameType | None) -> None:
        if time.thread_time() - self._ticked_at > TICK_S:
            names = (
                frame.f_code.co_qualname
                for frame, _ in traceback.walk_stack(innermost)
                if frame.f_globals.get("__name__", "").startswith("coordinator.")
            )
            self._samples[" < ".join(islice(names, FRAMES_NAMED))] += 1


def main() -> None:
    start = Node.start

    async def start_timed(node: Node) -> None:
        BlockTimer().start()
        await start(node)

    with mock.patch.object(Node, "start", start_timed):
        runpy.run_module("coordinator", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
