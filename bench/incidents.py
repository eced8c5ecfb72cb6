"""Measures the working time that tenants lose in an incident, beside hashing.

Each incident is played twice in virtual time, with the same faults. One fleet has the real kit and
leader, with default settings. In the other, each worker has a fixed share of the tenants, as with
`hash(id) % n`. After the chosen scenes, crash incidents are drawn at random.

The run fails only if a tenant has two owners.

Each incident lasts to the end of the run, unless its row says otherwise. Our workers have a new
name at each start. Hashing's need no coordinator, and work through a machine's notice. A draw
chooses two to six workers at 30 to 80 % of their capacity, their names and supervisor, how many of
them crash, how soon, how often, and whether only with tenants.

The model is the same for both systems:

- Starts: A process boots in 1 s, and a tenant loads its state in 1 s. A supervisor restarts a
  crashed process after 1 s, or in some draws after the growing delays of Kubernetes.
- Work: A task makes a call of 0.5 s in an `in_use()` block, and then pauses for 5 s. It counts as
  working from the end of its start until it stops, or its worker dies, blocks, hangs or has no
  network. Work that a crash undoes is not counted.
- Room: A worker has room for any number of tenants. Only where a share of the capacity is stated do
  workers declare one and report loads, and demand above it is lost.
- Crashes: In the first three rows, a new release crashes within 20 % of the stated time. Workers
  state no `version`. The kit's crash detection reads lock files that are kept in memory for each
  host.
- Poison: The poison tenant counts as never working, which is part of both figures.
- Blocked loop: The worker's requests and responses wait, but its timers run.
- Network: Requests take no time. Over a failed link, they time out.
- Reclaimed machine: Our worker leaves at the notice. The replacement runs 60 s after the notice, on
  a new host.
- Hung tasks: Every call of one process hangs, and nobody restarts it. Its heartbeats continue, and
  tenants can still load their state there.
- Nodes: One node, without Raft, which never fails.

`python -m bench incidents SCENE --seeds 0 --trace` prints the faults, events and holds of one run,
and `--draws A-B` plays other draws.
"""

import gc
import itertools
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from bench.cli import Result, make_parser, positive_int, print_result
from bench.fleet import parse_seeds
from bench.samples import Samples
from tests.fleet.incidents import scenes
from tests.fleet.incidents.draws import DURATION_S, draw, loss_limit
from tests.fleet.incidents.fleet import Incident
from tests.fleet.incidents.play import Outcome, play
from tests.fleet.incidents.setup import Setup
from tests.fleet.incidents.worker import Fault
from tests.rig.results import Table, print_progress

MINUTES: Final = 10
QUICK_MINUTES: Final = 2
DRAWS: Final = 100
QUICK_DRAWS: Final = 2
TIE_MARGIN: Final = 0.005
"""Shares of the working time that differ by no more are a tie."""


@dataclass(frozen=True, slots=True)
class Scene:
    """One row of the table."""

    label: str
    incident: Incident
    setup: Setup = field(default_factory=Setup)


SCENES: Final = {
    "fast_crashes": Scene(
        "One worker crashes 3 s after each start", partial(scenes.bad_release, uptime_s=3)
    ),
    "half_crashing": Scene(
        "Two crash 20 s after each start", partial(scenes.bad_release, uptime_s=20, slots=(0, 1))
    ),
    "most_crashing": Scene(
        "Three crash 20 s after each start",
        partial(scenes.bad_release, uptime_s=20, slots=(0, 1, 2)),
    ),
    "brief_loop": Scene(
        "Two crash four times and then stay up, at 80 % of the fleet's capacity",
        scenes.brief_crash_loop,
        Setup(use=0.8),
    ),
    "rare_crashes": Scene("One is killed every 1 to 2 min", scenes.crash_loop),
    "no_room": Scene(
        "The same in a fleet without room, at 85 % of its capacity",
        scenes.crash_loop,
        Setup(use=0.85),
    ),
    "poison": Scene("A tenant kills its worker 20 s after each start", scenes.poison_tenant),
    "blocked_loop": Scene(
        "One worker's event loop blocks for 5 to 15 s every minute",
        partial(scenes.recurring_fault, fault=Fault.BLOCKED_LOOP, length_s=(5, 15)),
    ),
    "flapping_network": Scene(
        "One has no network for 5 to 30 s every minute",
        partial(scenes.recurring_fault, fault=Fault.NO_NETWORK, length_s=(5, 30)),
    ),
    "lost_link": Scene(
        "The same, but only its link to the nodes fails",
        partial(scenes.recurring_fault, fault=Fault.NO_LINK_TO_NODES, length_s=(5, 30)),
    ),
    "reclaimed_machine": Scene(
        "Every 3 min a machine is reclaimed, with 30 s of notice", scenes.reclaimed_machine
    ),
    "lost_machine": Scene("A machine is lost, and replaced after 5 min", scenes.lost_machine),
    "hang_timeout": Scene(
        "One worker's tasks hang, with a timeout of 30 s", scenes.hung_tasks, Setup(timeout_s=30)
    ),
    "hang": Scene("One worker's tasks hang, without a timeout", scenes.hung_tasks),
}


def measure(
    names: Sequence[str], seeds: Sequence[int], minutes: int, *, traces: bool = False
) -> Result:
    """Play each of these scenes with each seed."""
    samples, failures = Samples(), []
    for name, seed in itertools.product(names, seeds):
        scene = SCENES[name]
        setup = replace(scene.setup, seed=seed, duration_s=60 * minutes)
        outcome = play(scene.incident, setup, trace=print_progress if traces else None)
        print_progress(f"{name}, seed {seed}: {_describe(outcome)}")
        shares = {
            "Shard Coordinator": outcome.ours.lost,
            "Hashing": outcome.hashing.lost,
            "Our tenants that began on healthy workers": outcome.ours.bystanders,
        }
        for column, share in shares.items():
            samples.add(scene.label, column, round(100 * share, 2), "%")
        samples.add(scene.label, "Healthy tenants parked", len(outcome.healthy_parked))
        if outcome.double_owner_count:
            failures.append(f"{name}, seed {seed}: {outcome.double_owner_count} double owners")
    table = samples.to_table(heading=f"Working time lost in {minutes} min")
    return Result({"incidents": table}, failures)


def measure_draws(seeds: Sequence[int]) -> Result:
    """Play the drawn incident of each seed, and count those that we win, tie and lose."""
    outcomes, failures = {}, []
    for seed in seeds:
        outcome = outcomes[seed] = draw(seed).play()
        print_progress(f"draw {seed}: {_describe(outcome)}: {draw(seed)}")
        if outcome.double_owner_count:
            failures.append(f"draw {seed}: {outcome.double_owner_count} double owners")
    gaps = {seed: one.ours.lost - one.hashing.lost for seed, one in outcomes.items()}
    worst = max(gaps, key=gaps.__getitem__)
    counts = {
        f"Drawn incidents of {DURATION_S / 60:g} min": len(outcomes),
        "We win": sum(gap < -TIE_MARGIN for gap in gaps.values()),
        "Tie": sum(abs(gap) <= TIE_MARGIN for gap in gaps.values()),
        "We lose": sum(gap > TIE_MARGIN for gap in gaps.values()),
        "Over the limit": sum(one.ours.lost > loss_limit(one) for one in outcomes.values()),
        "Healthy tenants parked": sum(len(one.healthy_parked) for one in outcomes.values()),
    }
    line = [*map(str, counts.values()), f"{_describe(outcomes[worst])}: {draw(worst)}"]
    table = Table(head=[*counts, "The worst"], lines=[line])
    return Result({"incidents-drawn": table}, failures)


def _describe(outcome: Outcome) -> str:
    ours, hashing = 100 * outcome.ours.lost, 100 * outcome.hashing.lost
    return f"{ours:.2f} % lost, and {hashing:.2f} % with hashing"


def main(argv: Sequence[str]) -> int:
    parser = make_parser("incidents", __doc__)
    parser.epilog = "\n".join(f"{name:18} {scene.label}" for name, scene in SCENES.items())
    parser.add_argument("names", nargs="*", metavar="SCENE", help="listed below; default: all")
    parser.add_argument("--seeds", type=parse_seeds, metavar="A-B", help="default: 0-2")
    parser.add_argument("--minutes", type=positive_int, help=f"of each run; default: {MINUTES}")
    parser.add_argument(
        "--draws",
        type=parse_seeds,
        metavar="A-B",
        help=f"play these drawn incidents, and only the named scenes; default: 0-{DRAWS - 1}",
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help=f"default to seed 0, {QUICK_MINUTES} minutes and {QUICK_DRAWS} draws",
    )
    parser.add_argument(
        "--trace", action="store_true", help="print our fleet's faults, events and holds"
    )
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in SCENES]:
        parser.error(f"unknown scene {', '.join(unknown)}; --help lists them")
    seeds = args.seeds or range(1 if args.quick else 3)
    minutes = args.minutes or (QUICK_MINUTES if args.quick else MINUTES)
    logging.basicConfig(level=logging.ERROR)
    gc.set_threshold(50_000)  # the simulation creates many short-lived objects
    names, draws = args.names, args.draws
    if not names and not draws:
        names, draws = list(SCENES), range(QUICK_DRAWS if args.quick else DRAWS)
    parts = [measure(names, seeds, minutes, traces=args.trace)] if names else []
    if draws:
        parts.append(measure_draws(draws))
    tables = {name: table for part in parts for name, table in part.tables.items()}
    failures = [failure for part in parts for failure in part.failures]
    return print_result(Result(tables, failures), as_json=args.json)
