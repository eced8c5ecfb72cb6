"""Compares bulk work with the last release: placement, failover, stalls and memory."""

import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from bench.scale.run import Run, Size
from bench.scale.stalls import OPERATIONS, StallRun
from tests.rig.processes import Processes
from tests.rig.releases import unpack_release
from tests.rig.results import Bar, Row, lower_is_better, missed, progress

LAG_MAX_MS: Final = 100.0
MEMORY_MB: Final = 400.0
SPEEDUPS: Final = (Bar("loss_of_a_tenth_told_after_expiry", 10.0), Bar("place_took", 5.0))
"""Targets relative to the release. They apply only at the full size."""
LIMITS: Final = {
    "memory_max": MEMORY_MB,
    **{f"{name}_lag_max": LAG_MAX_MS for name in OPERATIONS},
    **{f"{name}_elections": 0.0 for name in OPERATIONS},
}
SHOWN: Final = (
    *(bar.row for bar in SPEEDUPS),
    "loss_of_a_tenth_lag_p99",
    *LIMITS,
    *(f"{name}_took" for name in OPERATIONS),
)


async def compare(
    entries: int, *, is_quick: bool, has_release: bool
) -> tuple[list[Row], list[str]]:
    """Return the rows and the missed targets."""
    ours, released = await _measure(entries, None, is_quick=is_quick), {}
    if has_release:
        progress("the release:")
        with tempfile.TemporaryDirectory(prefix="shard-coordinator-release-") as folder:
            released = await _measure(entries, unpack_release(Path(folder)), is_quick=is_quick)
    return judge(ours, released, is_quick=is_quick)


def judge(
    ours: Mapping[str, Row], released: Mapping[str, Row], *, is_quick: bool
) -> tuple[list[Row], list[str]]:
    """Put each row beside the release's, and list the missed targets."""
    rows = [
        lower_is_better(name, ours[name].value, ours[name].unit, "0.1.0", released[name].value)
        if released
        else ours[name]
        for name in SHOWN
    ]
    over = [
        f"{name}: {ours[name].value:.4g}, target {limit:g}"
        for name, limit in LIMITS.items()
        if not ours[name].value <= limit
    ]
    return rows, over + missed(rows, SPEEDUPS if released and not is_quick else ())


async def _measure(entries: int, release: Path | None, *, is_quick: bool) -> dict[str, Row]:
    """Run one version, and return its rows by name without the size."""
    divisor = 10 if is_quick else 1
    size = Size(1_000_000 // divisor, 1_000 // divisor, "open")
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-scale-") as folder:
        async with Processes(Path(folder)) as processes:
            fleet = Run(size, Path(folder), processes, entries, release)
            await fleet.recover(has_peaks=not is_quick)
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-scale-") as folder:
        async with Processes(Path(folder)) as processes:
            single = Size(50_000 // divisor, 1, "fixed")
            stalls = StallRun(single, Path(folder), processes, entries, release)
            await stalls.operate(size.shards)
    rows = (
        replace(row, name=row.name.removesuffix(f"_{run.size.label}"))
        for run in (fleet, stalls)
        for row in run.rows
    )
    return {row.name: row for row in rows}
