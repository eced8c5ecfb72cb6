"""Measures how many jobs begin late while the load changes, and how many tenants move.

All systems get the same jobs. A scene is written as NAME, or as NAME:SECONDS to set how long a
tenant takes to start (default 0.05). Runs use virtual time unless you pass --real.
`generated` draws another scene from each seed, and reports means.

The systems:

- Ours: A task per tenant with a recorder, the default policy and no `move_cost_s`. It does not know
  when its jobs were due.
- Locks: PostgreSQL's advisory locks, with equal numbers of tenants.
- Shedding locks: The same, but once a second, a worker whose oldest job is halfway to being late
  unlocks 1 % of its tenants, and at least one. It keeps its busiest, and unlocks the next. The
  idlest worker takes them, and both then shed nothing for four start times.
- Queue: `FOR UPDATE SKIP LOCKED` on a row per tenant. Tenants have no owner, and so no state in
  memory.

In `generated`:

Each seed draws 2 to 30 workers that are 40 to 90 % busy, 10 to 2,000 unequal tenants, jobs of 5 ms
to 2 s, and starts of up to 5 s. It adds one to three changes: steps, ramps, bursts, spikes, a
busier group, a slower worker, a crash or a deploy. Demand stays under 95 %. In a fifth of the
scenes, caches are cold after a move. In a fifth, workers report `backlog`, and in half of those the
kit sees none of the jobs' time. A job is late after 1 s plus four job lengths.

Runs use virtual time, and score 150 s after a warm-up of 120 s. In three of ten scenes, the warm-up
is 240 s longer, and has bursts that end before the scoring. The kit and the leader are real, but
the jobs, their measurement and the other systems are models. The model of a worker omits the event
loop's turns, so on a full real worker, a move takes longer. Our constants and the two numbers of
shedding locks were tuned on seeds below 300. Cells are means, and moves include those that deploys
and crashes force. The last column is in percentage points, with its standard error.

The named scenes are regression checks, because three seeds are too few to rank systems. Shedding
locks win most of those with quick starts, because they react sooner and never back off.

Unless a scene says otherwise, the 72 heaviest tenants of `mergify_like.csv` use 70 % of six
workers. Jobs take 25 ms, arrive at random and are late after 1 s. A move pauses a tenant for 50 ms.
Cells are medians of the seeds 11 to 13.

In `slow_caches`, 240 tenants use 75 % of 16 workers before the step. After a move, a tenant's jobs
take twice as long, and the excess fades to 1/e in a minute. One move can thus cause the next.
Shedding locks wait 80 s after a move there, which was the best of eleven waits on the seeds 100 to
109. Our shared wait was developed on a nearly identical scene with seed 11. The queue's model has
no cache.

`--real` plays a scene on real processes. Their jobs block the event loop without computing, so that
all systems can run together. With `--quota`, jobs compute under a CPU limit instead. The kit uses
more of a very small quota than locks do. That can take a fleet above 90 %, where relief finds no
room, and shedding locks then do better.

`--plot` draws the jobs' delay. A job that never began counts with its wait until the end, so a line
can fall there without a recovery.
"""

import argparse
import asyncio
import logging
import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import mean, median, stdev
from typing import Final

from bench.cli import (
    Result,
    create_round_folder,
    make_parser,
    positive_int,
    print_result,
    run_benchmark,
)
from bench.load.generated import GENERATED, GROUPS, WARM_UP_S, generate
from bench.load.jobs import Jobs, Score
from bench.load.model import play_locks, play_queue
from bench.load.plot import draw_delays
from bench.load.quotas import CPU_CGROUPS
from bench.load.real import VIRTUAL_ONLY, play_real
from bench.load.scenes import SCENES, Scene, Setup
from bench.load.virtual import play_ours
from bench.load.workers import LOCKS, OURS, QUEUE, SHEDDING
from tests.rig.results import Table, print_progress

MODELS: Final[dict[str, Callable[[Jobs], Score]]] = {
    OURS: play_ours,
    SHEDDING: partial(play_locks, sheds=True),
    LOCKS: play_locks,
    QUEUE: play_queue,
}
REAL_SCENES: Final = ("step", "throttled", "skewed", "spikes:3")

Rounds = list[dict[str, Score]]
"""For each seed, the score of each system."""


def build_jobs(scene: str, seed: int, args: argparse.Namespace) -> Jobs:
    name, _, start_s = scene.partition(":")
    warm_up_s = WARM_UP_S if name == GENERATED else 180
    setup = Setup(
        scene=name,
        seed=seed,
        start_s=float(start_s or 0.05),
        utilisation=args.busy / 100,
        workers=args.workers,
        seconds=args.seconds or (120 if args.real else 0),
        warm_up_s=args.warm_up or (60 if args.real else warm_up_s),
        series=args.series,
        quota=args.quota,
    )
    return Jobs(generate(setup) if name == GENERATED else Scene(setup))


def measure_virtual(args: argparse.Namespace) -> Result:
    logging.disable(logging.WARNING)  # lost workers log their failed heartbeats
    results: dict[str, Rounds] = {scene: [] for scene in args.scenes}
    for scene, rounds in results.items():
        for seed in args.seeds:
            jobs = build_jobs(scene, seed, args)
            rounds.append({system: MODELS[system](jobs) for system in args.systems})
            _print_round(scene, seed, rounds[-1])
    return _summarise("load", results, args.plot)


def measure_generated(args: argparse.Namespace) -> Result:
    logging.disable(logging.WARNING)
    groups: dict[str, Rounds] = {name: [] for name in GROUPS}
    for seed in args.seeds:
        jobs = build_jobs(GENERATED, seed, args)
        if not GROUPS[args.group](jobs.scene):
            continue
        scores = {system: MODELS[system](jobs) for system in args.systems}
        _print_round(GENERATED, seed, scores)
        for name, includes in GROUPS.items():
            if includes(jobs.scene):
                groups[name].append(scores)
    lines = [[name, *_format_means(rounds)] for name, rounds in groups.items() if rounds]
    head = ["Late jobs (moves)", "Scenes", *args.systems, "Ours minus shedding locks"]
    return Result({"load-generated": Table(head, lines)})


def _format_means(rounds: Rounds) -> list[str]:
    """The number of scenes, each system's means, and a difference with its standard error."""
    cells = [str(len(rounds))]
    for system in rounds[0]:
        late = mean(scores[system].late_percent for scores in rounds)
        moves = mean(len(scores[system].moves_at) for scores in rounds)
        cells.append(f"{late:.1f} % ({moves:.0f})")
    if len(rounds) == 1 or not {OURS, SHEDDING} <= rounds[0].keys():
        return [*cells, ""]
    gaps = [scores[OURS].late_percent - scores[SHEDDING].late_percent for scores in rounds]
    return [*cells, f"{mean(gaps):+.1f} ± {stdev(gaps) / len(gaps) ** 0.5:.1f}"]


async def measure_real(args: argparse.Namespace, root: Path) -> Result:
    """The systems run at the same time, so that a busy machine affects them alike."""
    results: dict[str, Rounds] = {scene: [] for scene in args.scenes}
    for scene, rounds in results.items():
        for seed in args.seeds:
            jobs = build_jobs(scene, seed, args)
            async with asyncio.TaskGroup() as group:
                runs = {
                    system: group.create_task(play_real(create_round_folder(root), jobs, system))
                    for system in args.systems
                }
            rounds.append({system: run.result() for system, run in runs.items()})
            _print_round(scene, seed, rounds[-1])
    return _summarise("load-real", results, args.plot)


def _print_round(scene: str, seed: int, scores: dict[str, Score]) -> None:
    for system, score in scores.items():
        first = f", the first after {score.moves_at[0]:.1f} s" if score.moves_at else ""
        print_progress(
            f"{scene}, seed {seed}, {system}: {score.late_percent:.1f} % late,"
            f" p99 {score.p99_s:.2f} s, {len(score.moves_at)} moves{first}"
        )


def _summarise(section: str, results: dict[str, Rounds], plot: Path | None) -> Result:
    first_scene, first_rounds = next(iter(results.items()))
    systems = list(first_rounds[0])
    if plot is not None:
        ranked = sorted(first_rounds, key=lambda scores: scores[systems[0]].late_percent)
        plot.write_text(draw_delays(_describe(first_scene), ranked[len(ranked) // 2]))
    lines = [
        [f"`{scene}`: {_describe(scene)}", *(_format_cell(rounds, system) for system in systems)]
        for scene, rounds in results.items()
    ]
    return Result({section: Table(["Late jobs (moves)", *systems], lines)})


def _format_cell(rounds: Rounds, system: str) -> str:
    late = median(scores[system].late_percent for scores in rounds)
    moves = median(len(scores[system].moves_at) for scores in rounds)
    return f"{late:.1f} %" if system == QUEUE else f"{late:.1f} % ({moves:g})"


def _describe(scene: str) -> str:
    name, _, start_s = scene.partition(":")
    return f"{SCENES[name].__doc__}" + (f", and a start takes {start_s} s" if start_s else "")


def seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise ValueError(text)
    return seeds


def main(argv: Sequence[str]) -> int:
    parser = make_parser("load", __doc__)
    parser.epilog = "\n".join(f"{name:15} {_describe(name)}" for name in SCENES)
    add = parser.add_argument
    add("scenes", nargs="*", metavar="SCENE", help="listed below")
    add("--systems", nargs="+", choices=MODELS, default=list(MODELS))
    add("--seeds", nargs="+", type=seed_range, default=[range(11, 14)], help="default 11-13")
    add("--group", choices=GROUPS, default="All", metavar="ROW", help="only such generated scenes")
    add("--workers", type=positive_int, default=0, help="default 6, with 12 tenants each")
    add("--busy", type=positive_int, default=70, help="the workers' mean percentage; default 70")
    add("--seconds", type=positive_int, default=0, help="how long jobs are scored")
    add("--warm-up", type=positive_int, default=0, help="the seconds before that")
    add("--series", default="", help="for `replay`: a gzipped CSV of key,mean_ms,minute:calls ...")
    add("--real", action="store_true", help="real processes, whose jobs block their event loop")
    add("--quota", type=float, default=0.0, help="with --real: jobs compute, on this many cores")
    add("--plot", type=Path, help="draw the first scene's median run into this SVG file")
    args = parser.parse_args(argv)
    args.seeds = [seed for seeds in args.seeds for seed in seeds]
    if GENERATED in args.scenes:
        if len(args.scenes) > 1 or args.real or args.plot:
            parser.error(f"{GENERATED} runs alone, in virtual time and without --plot")
        return print_result(measure_generated(args), as_json=args.json)
    playable = [name for name in SCENES if name != "replay" or args.series]
    if not (args.scenes or args.series or args.real):
        print_progress("replay is skipped: it needs --series")
    args.scenes = args.scenes or (REAL_SCENES if args.real else [*playable, "step:3", "spikes:3"])
    for scene in args.scenes:
        name = re.sub(r":\d+(\.\d+)?$", "", scene)
        if name not in playable:
            parser.error("replay needs --series" if name in SCENES else f"unknown scene: {scene}")
        if args.real and name in VIRTUAL_ONLY:
            parser.error(f"{name} runs only in virtual time")
    if args.quota and not (args.real and CPU_CGROUPS.is_dir()):
        parser.error(f"--quota needs --real, and version 1 of cgroups at {CPU_CGROUPS}")
    if args.real:
        return run_benchmark(partial(measure_real, args), as_json=args.json)
    return print_result(measure_virtual(args), as_json=args.json)
