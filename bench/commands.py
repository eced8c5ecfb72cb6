"""Checks whether `shardctl run` and `etcdctl lock` ever run two copies of a command.

Two replicas of each tool compete for one command, under a lease of 10 s from three nodes. The
holder then gets a signal, which is sent to the tool's process alone. Each copy of the command
records the time 50 times a second. The copies overlap if the old one records a time after the new
one has started. The run fails if ours do.

Our replicas share no lock folder, as if on separate machines.
"""

import asyncio
import random
import signal
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.baselines import etcd
from bench.baselines.installed import ETCD, ETCDCTL
from bench.cli import Result, add_rounds_option, create_round_folder, make_parser, run_benchmark
from bench.namespaces import DEFAULT_LEASE, NAMESPACE, create_namespace
from bench.samples import Samples
from tests.rig.nodes import running_nodes
from tests.rig.processes import Processes

OURS: Final = "`shardctl run`"
THEIRS: Final = "`etcdctl lock`"
SIGNAL_BY_FAULT: Final = {"Killed": signal.SIGKILL, "Frozen": signal.SIGSTOP}
WATCH_S: Final = 3.0
"""How long the old copy is watched after the new one has started."""
START_TIMEOUT_S: Final = 60.0
# A copy can outlive its tool, so it ends when its file is deleted, and at the latest after 200 s.
COMMAND: Final = """
import os, sys, time
with open(sys.argv[1], "a", buffering=1) as times:
    for _ in range(10_000):
        print(time.monotonic(), file=times)
        time.sleep(0.02)
        if not os.path.exists(sys.argv[1]):
            break
"""

Tool = Callable[[str], list[str]]
"""Takes a replica's name, and returns the arguments that precede the command."""


class Takeover(NamedTuple):
    """What followed one fault."""

    delay_s: float
    has_overlapped: bool


def shardctl_run(urls: Sequence[str], replica: str) -> list[str]:
    program = str(Path(sys.executable).with_name("shardctl"))
    options = ["--namespace", NAMESPACE, "--shard", "job", "--name", replica]
    return [program, "--endpoints", ",".join(urls), "run", *options, "--"]


def etcdctl_lock(urls: Sequence[str], _replica: str) -> list[str]:
    lease = f"--ttl={DEFAULT_LEASE['lease_ttl_s']:.0f}"
    return [ETCDCTL.path, "--endpoints", ",".join(urls), "lock", lease, "job", "--"]


def read_times(path: Path) -> list[float]:
    """Return the times at which a copy ran, without a line that it is still writing."""
    return [float(line) for line in path.read_text().split("\n")[:-1]]


async def wait_for_start(path: Path) -> float:
    """Return the time at which a copy started."""
    async with asyncio.timeout(START_TIMEOUT_S):
        while True:
            if times := read_times(path):
                return times[0]
            await asyncio.sleep(0.1)


async def watch_takeover(
    folder: Path, tool: Tool, fault: signal.Signals, after_s: float
) -> Takeover:
    """Start a holder and a standby, and signal the holder `after_s` later."""
    old, new = folder / "holder.times", folder / "standby.times"
    async with Processes(folder) as processes:

        async def start(times: Path) -> None:
            # As on separate machines, no shared file lock can prove the holder's exit.
            environment = ["/usr/bin/env", f"TMPDIR={create_round_folder(folder)}"]
            command = [sys.executable, "-S", "-c", COMMAND, str(times)]
            replica = times.stem
            await processes.start(replica, [*environment, *tool(replica), *command])

        old.touch()
        new.touch()
        try:
            await start(old)
            await wait_for_start(old)
            await start(new)
            await asyncio.sleep(after_s)
            if read_times(new):
                raise RuntimeError("the standby ran the command before the fault")
            failed_at = time.monotonic()
            processes.send_signal(old.stem, fault)
            started_at = await wait_for_start(new)
            await asyncio.sleep(WATCH_S)
            return Takeover(started_at - failed_at, read_times(old)[-1] > started_at)
        finally:
            old.unlink()
            new.unlink()


async def try_ours(folder: Path, fault: signal.Signals, after_s: float) -> Takeover:
    async with running_nodes(folder, has_journal=True) as nodes:
        await create_namespace(nodes, shard_count=None)
        return await watch_takeover(folder, partial(shardctl_run, nodes.urls), fault, after_s)


async def try_etcdctl(folder: Path, fault: signal.Signals, after_s: float) -> Takeover:
    async with etcd.running_cluster(folder) as cluster:
        return await watch_takeover(folder, partial(etcdctl_lock, cluster.urls), fault, after_s)


async def measure(folder: Path, rounds: int) -> Result:
    """Try each fault on each tool, always with a new cluster."""
    samples, rng = Samples(), random.Random(1)
    failures = []
    trials = {OURS: try_ours}
    if ETCD.is_installed and ETCDCTL.is_installed:
        trials[THEIRS] = try_etcdctl
    for _ in range(rounds):
        for name, fault in SIGNAL_BY_FAULT.items():
            after_s = rng.uniform(3.0, 6.0)  # no fixed timing relative to the renewals
            for column, trial in trials.items():
                delay_s, has_overlapped = await trial(create_round_folder(folder), fault, after_s)
                samples.add(f"{name}: copies that run at once", column, 2 if has_overlapped else 1)
                samples.add(f"{name}: until the standby's copy starts", column, delay_s, "s")
                if has_overlapped and column == OURS:
                    failures.append(f"two copies ran at once after {fault.name}")
    notes = [ETCD.caption_note(), ETCDCTL.caption_note()]
    return Result({"commands": samples.to_table(heading="The holder is")}, failures, notes)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("commands", __doc__)
    add_rounds_option(parser)
    args = parser.parse_args(argv)
    return run_benchmark(lambda folder: measure(folder, args.rounds), as_json=args.json)
