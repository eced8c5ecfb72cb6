"""Counts the web requests that fail in an incident, beside HAProxy's consistent hashing.

Each run starts HAProxy and four uvicorn servers, and for our side a node. The benchmark fails if
one of our keys has two owners.

Four uvicorn servers with one worker each run behind the manual's HAProxy, which takes a host out
after two failed checks, a second apart. Every system has the same application and the same check.
With *hashing*, HAProxy hashes the path consistently, and there is no middleware. Ours get round
robin, and have `shard_count=256` and one node with default settings. By default, only HAProxy calls
the application's check. With `health=`, the middleware calls it too.

A caller sends 20 requests a second for 40 keys in shuffled order, and each worker has ten of those
keys at first. A request fails unless it gets status 200 within 5 s, and is not retried. An incident
begins with the measured minute and lasts to its end, unless its row says otherwise. *Its last
failure* is the time of the last failed request with `health=`.

On a busy machine, the rows with crashes or a stopped node are worse for us, because our processes
import more and so restart more slowly.

The *other keys* are those that began on a healthy worker. With a key that kills its worker, they
are the other 39.

- Hosts: Each worker has its own `host` and `TMPDIR`. A process that ends is started again after
  1 s. Six sites run at a time.
- Application: A handler waits 50 ms. A key's state is an object in memory, which costs nothing to
  load and is not saved.
- Release: A fifth worker with a new `version` responds with 500 and fails its check. An old one
  gets SIGTERM after 15 s.
- Crashes: The worker is killed at once, and then 3 s after each time that it has opened its port.
- Outage: The node is killed, and restarts from its journal. Hashing has none, so nothing happens to
  it.
- Two owners: A response names the object that served it. A key counts if one object served it both
  before and after another. One such key on our side fails the run.
"""

import asyncio
import itertools
import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.baselines.installed import Program
from bench.cli import Result, add_rounds_option, make_parser, positive_int, run_benchmark
from bench.errors import traffic
from bench.errors.app import NAMESPACE
from bench.errors.scenes import SCENES, first_faulty_key
from bench.errors.site import SYSTEMS, running_site
from bench.samples import Samples
from bench.together import add_at_once_option, run_together
from shard_coordinator import Operator
from tests.rig.owner_proxy import HAPROXY

SECONDS: Final = 60


class Run(NamedTuple):
    scene: str
    system: str


class Outcome(NamedTuple):
    failed_percent: float
    others_failed_percent: float | None
    """None if the incident concerns all keys."""
    last_failure_s: float
    keys_with_two_owners: int


async def play(seconds: int, folder: Path, run: Run) -> Outcome:
    """Start a site, and send it requests during one incident."""
    scene = SCENES[run.scene]
    async with running_site(folder, SYSTEMS[run.system]) as site, asyncio.TaskGroup() as tasks:
        if site.nodes is not None and scene.policy:
            async with Operator(site.nodes.urls) as operator:
                await operator.change_policy(NAMESPACE, scene.policy)
        host_by_key = await traffic.choose_keys(site.url)
        keys = list(host_by_key)
        before = await traffic.send_requests(site.url, keys, len(keys))
        incident = tasks.create_task(scene.incident(site, first_faulty_key(host_by_key)))
        requests = await traffic.send_requests(site.url, keys, seconds * traffic.REQUESTS_PER_S)
        incident.cancel()
    other_keys = scene.other_keys(host_by_key)
    return Outcome(
        traffic.failed_percent(requests, keys),
        traffic.failed_percent(requests, other_keys) if other_keys else None,
        max((request.due_s for request in requests if request.reply is None), default=0.0),
        traffic.count_keys_with_two_owners(before + requests),
    )


def to_result(outcomes: Sequence[tuple[Run, Outcome]], seconds: int) -> Result:
    """Return the tables, and a failure for each of our runs in which a key had two owners."""
    failed, others, failures = Samples(), Samples(), []
    for run, outcome in outcomes:
        row, system = SCENES[run.scene].label, SYSTEMS[run.system]
        failed.add(row, system.column, outcome.failed_percent, "%")
        if outcome.others_failed_percent is not None:
            others.add(row, system.column, outcome.others_failed_percent, "%")
        if system.is_ours and outcome.keys_with_two_owners:
            failures.append(f"{run}: {outcome.keys_with_two_owners} keys had two owners")
    for run, outcome in outcomes:  # these columns come last
        row = SCENES[run.scene].label
        if run.system == "health":
            failed.add(row, "Its last failure", round(outcome.last_failure_s), "s")
    for run, outcome in outcomes:
        row = SCENES[run.scene].label
        if run.system == "hashing":
            failed.add(row, "Hashing's keys with two owners", outcome.keys_with_two_owners)
    tables = {
        "errors": failed.to_table(f"Failed requests in {seconds} s"),
        "errors-others": others.to_table("Failed requests for the other keys"),
    }
    return Result(tables, failures)


async def measure(folder: Path, runs: Sequence[Run], seconds: int, at_once: int) -> Result:
    outcomes, errors = await run_together(folder, runs, partial(play, seconds), at_once)
    result = to_result(outcomes, seconds)
    note = Program(HAPROXY, "haproxy", version_argument="-v").caption_note()
    return Result(result.tables, [*errors, *result.failures], [note.replace(HAPROXY, "HAProxy")])


def main(argv: Sequence[str]) -> int:
    parser = make_parser("errors", __doc__)
    parser.epilog = "\n".join(f"{name:10} {scene.label}" for name, scene in SCENES.items())
    parser.add_argument("names", nargs="*", metavar="SCENE", help="listed below; default: all")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument(
        "--seconds", type=positive_int, default=SECONDS, help=f"of each run; default {SECONDS}"
    )
    add_rounds_option(parser, default=2)
    add_at_once_option(parser, default=6)
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in SCENES]:
        parser.error(f"unknown scene {', '.join(unknown)}; --help lists them")
    if not shutil.which(HAPROXY):
        parser.error("haproxy is missing; install it (Debian: haproxy)")
    runs = list(itertools.starmap(Run, itertools.product(args.names or SCENES, args.systems)))
    return run_benchmark(
        lambda folder: measure(folder, runs * args.rounds, args.seconds, args.at_once),
        as_json=args.json,
    )
