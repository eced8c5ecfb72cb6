"""`shardctl job`: list scheduled jobs, and run one now."""

from dataclasses import replace
from typing import Final

import click

from shard_coordinator import errors
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli import job_tables
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.session import Session, command
from shard_coordinator.cli.waits import wait_options
from shard_coordinator.network import calls
from shard_coordinator.views import JobRunView
from shard_coordinator.wire.protocol import encoded

_STATES: Final = ("failing", "late", "running", "idle", "parked", "off")


@click.group()
def job() -> None:
    """List and run scheduled jobs."""


@command(job, "list", can_watch=True)
@click.argument("name", metavar="[JOB]", required=False)
@click.option(
    "--state", type=click.Choice(_STATES, case_sensitive=False), help="Only shards in this state."
)
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="Maximum number of shards, 100 by default.",
)
async def list_(session: Session, name: str | None, state: str | None, limit: int | None) -> None:
    """List the scheduled jobs, or one job's shards, worst first.

    A shard is failing until a run succeeds after an error, and late once a run has waited for 10 s,
    or for 2 minutes without an owner. SHARDS does not count those that are parked or whose job is
    off.

    LAST-RUN is the start of the last successful run. NEXT-RUN is in the past while that due time
    runs or is retried. Both lag by up to a minute if the period is under a minute.
    """
    if name is None:
        if state or limit:
            raise click.UsageError("--state and --limit select shards, so they need a job's name")
        await session.show_list(calls.list_jobs(session.namespace), job_tables.JOBS)
        return
    call = calls.job_shards(session.namespace, name, state=state, limit=limit)
    result = await session.show_list(call, job_tables.SHARDS_OF_JOB)
    if result.total > len(result.shards):
        print_status(f"these are {len(result.shards)} of {result.total} shards: see --limit")


@command(job, "run", is_change=True)
@click.argument("name", metavar="JOB")
@click.argument("key")
@wait_options
async def run(session: Session, *, name: str, key: str, wait: bool, timeout_s: float) -> int:
    """Run a shard's job once, now.

    With --wait, exit with 0 if the run succeeds, 1 if it fails, and 5 if it is lost.

    The status is 3 for an unknown shard or job or a sleeping key, 4 if the shard is parked or the
    job is off for it, and 6 after --timeout, which does not cancel the request.

    If a run is under way, this one follows it, and requests that wait share one run. A job that has
    used up its retries runs once more for the due time that failed. Later due times stay as they
    are.

    A request follows its shard to the next owner. It is lost if its run is cut short, if an
    election comes before the owner has received it, or if the shard is parked, deleted or without
    an owner for 10 minutes. A namespace can have 10,000 open requests.
    """
    call, subject = calls.run_job(session.namespace, name, key), f"job {name} of shard {key}"
    requester = session
    if wait and not session.is_dry_run:
        # Only the result goes to stdout, so that it is one JSON document.
        requester = replace(session, settings=replace(session.settings, output="table"))
    requested = await requester.change(call, "id", f"requested {subject}")
    if requested is None or not wait:  # a dry run has no response
        return cli_errors.DONE
    try:
        result = await session.operator.wait_job_run(
            session.namespace, requested, timeout_s=timeout_s
        )
    except errors.TimedOut as error:
        print_status(f"shardctl: {error}")
        return cli_errors.WAIT_TIMED_OUT
    if session.settings.output != "table":
        session.print_item(encoded(result), "id")
    return _report(subject, result)


def _report(subject: str, result: JobRunView) -> int:
    if result.state == "succeeded":
        print_status(f"{subject} succeeded on {result.executor} in {result.duration_s:.1f} s")
        return cli_errors.DONE
    if result.state == "failed":
        print_status(f"shardctl: {subject} failed on {result.executor}: {result.error}")
        return cli_errors.REFUSED
    print_status(f"shardctl: {subject} was lost, and may or may not have run: {result.error}")
    return cli_errors.UNREACHABLE
