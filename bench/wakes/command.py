"""Measures what sleeping keys cost a node, and how fast many of them wake at once.

`size` loads the keys into the state of an in-process node, as a snapshot would. Its times are CPU
times, and omit Raft. `wave` imports keys that are due at one time into three nodes with journals,
which wake them on 20 executors. It fails if a key starts early or not at all, or a lease is lost.
"""

import asyncio
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final

from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.samples import Samples
from bench.wakes import size, wave

KEYS_BY_PART: Final = {"size": 1_000_000, "wave": 100_000}
HAS_JOB_BY_COLUMN: Final = {"Without jobs": False, "With one job": True}


async def measure_size(keys: int, rounds: int) -> Result:
    """Use a new process for each column, because a process reuses the memory that it has freed."""
    samples, loop = Samples(), asyncio.get_running_loop()
    for _ in range(rounds):
        for column, has_job in HAS_JOB_BY_COLUMN.items():
            with ProcessPoolExecutor(1) as pool:
                measurements = await loop.run_in_executor(pool, size.measure, keys, has_job)
            for one in measurements:
                samples.add(one.name, column, one.value, one.unit)
    return Result({"wakes-size": samples.to_table(f"{keys:,} sleeping keys")})


async def measure_wave(folder: Path, keys: int, rounds: int) -> Result:
    samples, failures = Samples(), list[str]()
    for _ in range(rounds):
        measurements, faults = await wave.run_round(create_round_folder(folder), keys)
        failures += faults
        for one in measurements:
            samples.add(one.name, "Result", one.value, one.unit)
    return Result({"wakes-wave": samples.to_table(f"{keys:,} keys are due at once")}, failures)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("wakes", __doc__)
    parser.add_argument("part", choices=KEYS_BY_PART)
    parser.add_argument("--keys", type=positive_int, help=f"default {KEYS_BY_PART}")
    add_rounds_option(parser)
    args = parser.parse_args(argv)
    keys = args.keys or KEYS_BY_PART[args.part]
    if args.part == "size":
        return run_benchmark(lambda _: measure_size(keys, args.rounds), as_json=args.json)
    return run_benchmark(lambda folder: measure_wave(folder, keys, args.rounds), as_json=args.json)
