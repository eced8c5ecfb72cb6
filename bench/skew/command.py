"""Counts slow and failed web requests under skewed traffic, beside HAProxy's hashing.

A run is one draw of one scene, in which all systems get the same requests at the same time.
A run whose caller fell behind its schedule is void, and is played once more.
If it is void again, the benchmark fails.

Four uvicorn servers with one worker each run behind the manual's HAProxy, and the traffic needs
70 % of their capacity. All systems run side by side and get the same requests, which arrive at
random times whether or not earlier ones are answered. A run has 30 s of warm-up, and 90 s that are
measured. Each cell has three *draws*, which differ in the keys' names, costs and arrivals.

The systems:

- Hashing: HAProxy hashes the path consistently. Every server has weight 100, which evens out the
  ring. Its check only opens a connection, so a busy server keeps its keys.
- Bounded loads: The same with `hash-balance-factor 150`. A server that has 1.5 times the mean
  number of running requests is skipped for another on the ring.
- Ours: HAProxy uses round robin, and the middleware forwards to the owner. Each key is a shard, and
  one node has default settings. In the scenes with a pool, `max_concurrent_requests` is the pool's
  size.

`--systems` can add `release`, the last release. The scenes:

- A key turns hot: After the warm-up, one light key needs 0.65 workers. A request holds the event
  loop for 60 ms on average.
- A key needs 1.3 workers: The same, but no single owner can serve that key. There are 40 keys, and
  no other needs over 0.3 workers.
- WebSocket messages: As the first scene, with one connection for each key. After a close, the
  caller reconnects and repeats its unanswered messages.
- A pool: A key turns hot. A request holds one of its worker's 4 slots for 300 ms on average, and
  leaves the event loop free.
- A pool, answers of 2 s: The same with 8 slots, so a busy key's requests nearly always overlap.
- Steady skew: Requests hold the event loop, and nothing changes after the warm-up.
- An added worker: The same traffic, but half of it in the warm-up. Three workers serve it until the
  fourth joins, 15 s into the measurement.

Further details:

- Keys: 100 keys have rates that follow Zipf's law, up to a load of 0.6 workers. A key's requests
  cost half, once or twice the typical time (with answers of 2 s, the factor is 1.5), and each
  varies by up to half.
- Application: Handlers sleep instead of computing, so the workers do not compete for cores. A key
  has no state to load, which favours both our moves and bounded loads.
- Machine: Three runs play at a time, and no process is launched while they do. Other work on the
  machine makes our figures worse.
- Void runs: A latency counts from the time at which the request was due. If the caller sends a
  measured request over 0.25 s late, the run is void and is played once more, which the caption
  reports.

In the latencies, a failed request counts as its time limit. A *change of worker* is a response from
another worker than the key's previous one. For us, that is a move.
"""

import asyncio
import contextlib
import shutil
import tempfile
import time
import traceback
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.baselines.installed import Program
from bench.cli import (
    Result,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.samples import Samples
from bench.skew.caller import call_site
from bench.skew.scenes import SCENES, Timing, draw_requests
from bench.skew.score import Score, score
from bench.skew.site import SYSTEMS, Site, running_site
from tests.rig.owner_proxy import HAPROXY
from tests.rig.releases import ROOT, ReleaseUnavailableError, unpack_release
from tests.rig.results import print_progress

FULL: Final = Timing(warm_up_s=30, measured_s=90)
QUICK: Final = Timing(warm_up_s=4, measured_s=12)
DRAWS: Final = 3
LAG_MAX_S: Final = 0.25
SETTLE_S: Final = 2.0
"""Lets the proxies check their workers before the first request."""


class Run(NamedTuple):
    scene: str
    seed: int

    def __str__(self) -> str:
        return f"{self.scene}, draw {self.seed}"


class Outcome(NamedTuple):
    scores: Mapping[str, Score]
    """By system."""
    lag_s: float


@dataclass(frozen=True, slots=True)
class Player:
    systems: Sequence[str]
    timing: Timing
    release_tree: Path

    async def play_group(self, root: Path, runs: Sequence[Run]) -> list[Outcome]:
        """Play runs at the same time.

        Starting a site takes far more CPU than running it. So no request is sent until all sites
        have started, and none is stopped until all requests have ended.
        """
        async with contextlib.AsyncExitStack() as stack:
            sites = [await self._start_sites(stack, root, run) for run in runs]
            zero_at = time.monotonic() + SETTLE_S + self.timing.warm_up_s
            return await asyncio.gather(*map(partial(self._play, zero_at), runs, sites))

    async def _start_sites(
        self, stack: contextlib.AsyncExitStack, root: Path, run: Run
    ) -> dict[str, Site]:
        scene, sites = SCENES[run.scene], {}
        for name, system in SYSTEMS.items():
            if name in self.systems and scene.bottleneck in system.bottlenecks:
                tree = self.release_tree if name == "release" else ROOT
                site = running_site(create_round_folder(root), tree, system, scene)
                sites[name] = await stack.enter_async_context(site)
        return sites

    async def _play(self, zero_at: float, run: Run, sites: Mapping[str, Site]) -> Outcome:
        scene = SCENES[run.scene]
        requests = draw_requests(scene, self.timing, run.seed)
        async with asyncio.TaskGroup() as tasks:
            calls = {
                name: tasks.create_task(call_site(site.url, scene, requests, zero_at))
                for name, site in sites.items()
            }
            if scene.has_late_worker:
                await asyncio.sleep(zero_at + self.timing.late_worker_s - time.monotonic())
                for site in sites.values():
                    site.add_late_worker()
        return Outcome(
            {name: score(scene, task.result().responses) for name, task in calls.items()},
            max((task.result().lag_s for task in calls.values()), default=0.0),
        )


async def measure(
    play_group: Callable[[Sequence[Run]], Awaitable[list[Outcome]]], runs: Sequence[Run], jobs: int
) -> Result:
    """Play the runs, `jobs` at a time. Those without a valid outcome get one more attempt."""
    outcomes: dict[Run, Outcome] = {}
    faults: dict[Run, str] = {}
    for _ in range(2):
        left = [run for run in runs if run not in outcomes]
        for first in range(0, len(left), jobs):
            group = left[first : first + jobs]
            try:
                played = await play_group(group)
            except Exception as error:  # noqa: BLE001 - the other groups still run
                traceback.print_exc()
                faults |= dict.fromkeys(group, repr(error))
                continue
            for run, outcome in zip(group, played, strict=True):
                lag = f"the caller was up to {outcome.lag_s:.2f} s late"
                if outcome.lag_s > LAG_MAX_S:
                    faults[run] = f"void, because {lag}"
                    print_progress(f"{run}: {faults[run]}")
                    continue
                outcomes[run] = outcome
                scores = [f"  {name}: {one}" for name, one in outcome.scores.items()]
                print_progress("\n".join([f"{run}: {lag}", *scores]))
    return _to_result(runs, outcomes, faults)


def _to_result(
    runs: Sequence[Run], outcomes: Mapping[Run, Outcome], faults: Mapping[Run, str]
) -> Result:
    bad, latencies = Samples(), Samples()
    for run in filter(outcomes.__contains__, runs):
        label = SCENES[run.scene].label
        for name, one in outcomes[run].scores.items():
            column = SYSTEMS[name].column
            bad.add(f"{label}: all keys", column, one.bad_percent, "%")
            bad.add(f"{label}: hot keys", column, one.hot_bad_percent, "%")
            bad.add(f"{label}: other keys", column, one.others_bad_percent, "%")
            latencies.add(f"{label}: median", column, one.median_s, "s")
            latencies.add(f"{label}: p99", column, one.p99_s, "s")
            latencies.add(f"{label}: changes of worker", column, one.worker_changes)
    tables = {
        "skew": bad.to_table("Slow or failed requests"),
        "skew-latency": latencies.to_table("All keys"),
    }
    failures = [f"{run}: {fault}" for run, fault in faults.items() if run not in outcomes]
    version = Program(HAPROXY, "haproxy", version_argument="-v").caption_note()
    notes = [version.replace(HAPROXY, "HAProxy")]
    notes += [f"Played twice: {run} ({fault})." for run, fault in faults.items() if run in outcomes]
    return Result(tables, failures, notes)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("skew", __doc__)
    parser.epilog = "\n".join(f"{name:10} {scene.label}" for name, scene in SCENES.items())
    parser.add_argument("names", nargs="*", metavar="SCENE", help="listed below; default: all")
    current = [name for name in SYSTEMS if name != "release"]
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=current)
    parser.add_argument("--quick", action="store_true", help="one short draw")
    parser.add_argument("--draws", type=positive_int, help=f"of each scene; default {DRAWS}")
    parser.add_argument(
        "--seconds", type=positive_int, help=f"measured in a run; default {FULL.measured_s}"
    )
    parser.add_argument(
        "--jobs", type=positive_int, default=3, help="how many runs play at a time; default 3"
    )
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in SCENES]:
        parser.error(f"unknown scene {', '.join(unknown)}; --help lists them")
    if not shutil.which(HAPROXY):
        parser.error("haproxy is missing; install it (Debian: haproxy)")
    timing, draws = (QUICK, 1) if args.quick else (FULL, DRAWS)
    timing = Timing(timing.warm_up_s, args.seconds or timing.measured_s)
    # A scene's draws play in different groups, so that one disturbance cannot move its median.
    names = dict.fromkeys(args.names or SCENES)
    runs = [Run(name, seed) for seed in range(args.draws or draws) for name in names]
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-source-") as folder:
        try:
            if "release" in args.systems:
                unpack_release(Path(folder))
        except ReleaseUnavailableError as error:
            parser.error(f"{error}; leave `release` out of --systems")
        player = Player(args.systems, timing, Path(folder))
        return run_benchmark(
            lambda root: measure(partial(player.play_group, root), runs, args.jobs),
            as_json=args.json,
        )
