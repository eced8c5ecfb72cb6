"""Implements `--wait`: polls an operation and shows its progress on stderr.

The leader performs the operation, so it continues after a timeout or Ctrl-C. Each `wait_*` function
reports the stops that failed during its `period`, and returns an exit code.
"""

import asyncio
import contextlib
import shlex
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

import click
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Column

from shard_coordinator import errors
from shard_coordinator.admin.operator import WAIT_TIMEOUT_S
from shard_coordinator.cli import awaited_work, failed_stops, hosts
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.drain_progress import DrainWait, describe_drain
from shard_coordinator.cli.failed_stops import Period
from shard_coordinator.cli.session import Session
from shard_coordinator.cli.targets import Target, executors_of, require_seen
from shard_coordinator.cli.times import DURATION
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.consistency import linearizable_reads

POLL_S: Final = 0.5  # poll interval, short enough for a progress display

ProgressCallback = Callable[[str, int, int], None]
"""Progress callback: state, shards moved, total shards. Without a total, no count is shown."""


def _describe_progress(state: str, done: int, total: int) -> str:
    return f"{state}, {done} of {total} moved" if total else state


@contextlib.contextmanager
def progress(name: str) -> Iterator[ProgressCallback]:
    """Yield a callback that draws a bar on a terminal, and otherwise prints each change."""
    if not sys.stderr.isatty():
        last = ""

        def print_line(state: str, done: int, total: int) -> None:
            nonlocal last
            text = f"{name}: {_describe_progress(state, done, total)}"
            if text != last:
                print_status(text)
            last = text

        yield print_line
        return
    columns = (
        # The description may name the awaited work, so wrap it instead of cutting it off.
        TextColumn("{task.description}", markup=False, table_column=Column(overflow="fold")),
        BarColumn(bar_width=20),
        TextColumn("{task.fields[count]}"),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=Console(stderr=True)) as bars:
        bar = bars.add_task(cli_errors.printable(name), total=None, count="")

        def redraw(state: str, done: int, total: int) -> None:
            bars.update(
                bar,
                description=cli_errors.printable(f"{name}: {state}"),
                completed=done,
                total=total or None,
                count=f"{done}/{total} moved" if total else "",
            )

        yield redraw


def wait_options[F: Callable[..., Any]](function: F) -> F:
    """Add `--wait` and `--timeout` to a command."""
    flag = click.option("--wait", is_flag=True, help="Wait for the operation to finish.")
    return flag(timeout_option(function))


def timeout_option[F: Callable[..., Any]](function: F) -> F:
    """Add `--timeout` to a command."""
    return click.option(
        "--timeout",
        "timeout_s",
        type=DURATION,
        default=WAIT_TIMEOUT_S,
        show_default=True,
        metavar="DURATION",
        help="Stop waiting after this time, such as 90s or 5m. The operation continues.",
    )(function)


def strict_option[F: Callable[..., Any]](function: F) -> F:
    """Add `--strict` to a command that waits for a drain."""
    return click.option(
        "--strict",
        is_flag=True,
        help="Wait until the moved shards run. Fail if another executor is backed off or cut off.",
    )(function)


async def wait_drained(
    session: Session, drain_id: str, timeout_s: float, *, is_strict: bool = False
) -> int:
    """Wait for the result of a drain in the selected namespace."""
    wait = DrainWait(timeout_s, is_strict=is_strict)
    period: Period | None = None
    names: set[str] = set()  # the target's executors, including those that have left since
    host = ""

    async def poll(show: ProgressCallback) -> bool:
        nonlocal period, host
        view = await session.operator.drain(session.namespace, drain_id)
        kind, _, name = view.target.partition("/")
        if kind == "executor":
            names.add(name)
        elif wait.last is None or view.state != wait.last.state:
            names.update(one.executor for one in await executors_of(session, Target(kind, name)))
        host = name if kind == "host" else ""
        period = Period(since=view.since)
        if not (view.shards_moved or view.shards_left):
            await require_seen(
                session, Target(kind, name), "the drain stays in effect for any that join"
            )
        show(describe_drain(view, [view]), view.shards_moved, view.shards_moved + view.shards_left)
        return wait.update(view)

    hint = _progress_hint(session, "drain", "wait", drain_id, *(["--strict"] if is_strict else []))
    status = await _poll_until_done(f"drain {drain_id}", poll, timeout_s, hint)
    status = wait.finish(session, status)
    if wait.last is not None and wait.last.result in ("ok", "restored", "starting", "failing"):
        return status
    # The events name the shards and their errors. For an `unknown` result, they also decide.
    return await failed_stops.report(
        session,
        period,
        status,
        concerns=lambda event: event.executor in names or bool(host and event.host == host),
    )


async def wait_host_drained(
    session: Session, host: str, timeout_s: float, *, is_strict: bool = False
) -> int:
    """Wait for the result of a host's drains in all namespaces."""
    wait, connection = DrainWait(timeout_s, is_strict=is_strict), session.operator.connection
    occupied: set[str] = set()  # the namespaces that had shards on the host at the last poll

    async def poll(show: ProgressCallback) -> bool:
        nonlocal occupied
        view = await connection.send(hosts.show(host), timeout_s=session.settings.timeout_s)
        if deleted := occupied - {part.namespace for part in view.namespaces}:
            problem = f"namespace {min(deleted)} was deleted, and its shards may still be stopping"
            raise errors.Conflict(problem, reason="conflict")
        occupied = {part.namespace for part in view.namespaces if part.shards}
        if view.state == "active":
            problem = f"{host} is no longer drained in all of its namespaces"
            raise errors.Conflict(problem, reason="conflict")
        if view.result == "unknown":
            problem = f"a drain of {host} began before the upgrade; undrain the host and repeat"
            raise errors.Conflict(problem, reason="conflict")
        drains = [part.drain for part in view.namespaces if part.drain]
        show(describe_drain(view, drains), view.shards_moved, view.shards_moved + view.shards_left)
        return wait.update(view)

    hint = "repeat the command to wait again"
    return wait.finish(session, await _poll_until_done(f"drain of {host}", poll, timeout_s, hint))


async def wait_undrained(
    session: Session, target: Target, *, timeout_s: float, period: Period | None = None
) -> int:
    """Wait until all executors of the target are active and have no outgoing handoffs."""
    total = 0
    names: set[str] = set()

    async def poll(show: ProgressCallback) -> bool:
        nonlocal total
        executors = await executors_of(session, target)
        if not executors:
            await require_seen(session, target, "there is nothing to wait for")
        names.update(executor.executor for executor in executors)
        releasing = sum(executor.releasing for executor in executors)
        total = max(total, releasing)
        inactive = [
            f"{executor.executor} is {executor.status}"
            for executor in executors
            if executor.status != "active"
        ]
        detail = f" ({', '.join(inactive)})" if inactive else ""
        detail += awaited_work.describe([work for one in executors for work in one.waiting])
        show("waiting" + detail if releasing or inactive else "active", total - releasing, total)
        return not releasing and not inactive

    hint = _progress_hint(
        session, "executor", "list", *(("--host", target.name) if target.kind == "host" else ())
    )
    status = await _poll_until_done(f"undrain of {target.name}", poll, timeout_s, hint)
    return await failed_stops.report(
        session, period, status, concerns=lambda event: event.executor in names
    )


async def wait_moved(
    session: Session,
    key: str,
    to: str,
    *,
    is_pin: bool,
    timeout_s: float,
    period: Period | None = None,
) -> int:
    """Wait until executor `to` owns a shard. Raises `Conflict` if the move is cancelled."""

    async def poll(show: ProgressCallback) -> bool:
        view = await session.operator.shard(session.namespace, key)
        # A move is complete even if the balancer immediately starts to move the shard again.
        has_arrived = view.executor == to and (view.state == "owned" or not is_pin)
        location = f"{view.state} on {view.executor}" if view.executor else view.state
        detail = awaited_work.describe([view.waiting] if view.waiting else [])
        show(location + detail, int(has_arrived), 1)
        # The leader retries a pin until it succeeds, but attempts a move only once.
        if not (has_arrived or view.next == to or (is_pin and view.pinned == to)):
            raise errors.Conflict(
                f"{key} did not move to {to}: it is {location}", reason="conflict"
            )
        return has_arrived

    return await _wait_for_shard(
        session, key, f"move of {key} to {to}", poll, timeout_s=timeout_s, period=period
    )


async def wait_assigned(session: Session, keys: Sequence[str], timeout_s: float) -> int:
    """Wait until each shard has had an owner. Raises `Conflict` if one is parked."""
    waiting = list(keys)

    async def poll(show: ProgressCallback) -> bool:
        while waiting:
            view = await session.operator.shard(session.namespace, waiting[-1])
            if view.parked is not None:
                raise errors.Conflict(f"{view.key} is parked", reason="conflict")
            if view.executor is None:
                show("waiting for an owner", 0, 0)
                return False
            waiting.pop()
        show("done", 0, 0)
        return True

    hint = _progress_hint(session, "shard", "list")
    return await _poll_until_done("assignment", poll, timeout_s, hint)


async def wait_parked(
    session: Session, key: str, timeout_s: float, period: Period | None = None
) -> int:
    """Wait until a shard is parked. Raises `Conflict` if it is unparked first."""

    async def poll(show: ProgressCallback) -> bool:
        view = await session.operator.shard(session.namespace, key)
        is_parked = view.state == "parked"
        show(view.state, 0, 0)
        if view.parked is None:
            raise errors.Conflict(f"{key} was unparked while waiting", reason="conflict")
        return is_parked

    return await _wait_for_shard(
        session, key, f"parking of {key}", poll, timeout_s=timeout_s, period=period
    )


async def wait_deleted(session: Session, key: str, timeout_s: float, period: Period | None) -> int:
    """Wait until a retired shard has stopped. A lookup may have created it again by then."""

    async def poll(show: ProgressCallback) -> bool:
        is_stopping = await _is_releasing(session, key)
        show("releasing" if is_stopping else "deleted", 0, 0)
        return not is_stopping

    return await _wait_for_shard(
        session, key, f"deletion of {key}", poll, timeout_s=timeout_s, period=period
    )


async def _is_releasing(session: Session, key: str) -> bool:
    operator = session.operator
    call = replace(calls.shard(session.namespace, key), may_be_missing=True)
    try:
        view = await operator.connection.send(call, timeout_s=session.settings.timeout_s)
    except errors.NotFound:
        return False
    except errors.Unreachable as error:
        if not proxies.may_be_not_found(error):
            raise
        releasing = operator.shards(session.namespace, state="releasing")
        return key in [view.key async for view in releasing]
    return view.state == "releasing"


async def _wait_for_shard(
    session: Session,
    key: str,
    name: str,
    poll: Callable[[ProgressCallback], Awaitable[bool]],
    *,
    timeout_s: float,
    period: Period | None,
) -> int:
    async def report(status: int) -> int:
        return await failed_stops.report(session, period, status, shard=key)

    hint = _progress_hint(session, "shard", "show", *(["--"] if key.startswith("-") else []), key)
    try:
        return await report(await _poll_until_done(name, poll, timeout_s, hint))
    except errors.Conflict:  # the shard may have been stopped all the same
        await report(cli_errors.CONFLICT)
        raise


def _progress_hint(session: Session, *arguments: str) -> str:
    return f"follow it with `{shlex.join(['shardctl', '-n', session.namespace, *arguments])}`"


async def _poll_until_done(
    name: str,
    poll: Callable[[ProgressCallback], Awaitable[bool]],
    timeout_s: float,
    hint: str,
) -> int:
    """Poll until done or timed out, retrying while the cluster is unavailable."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    state = "progress unknown"

    try:
        with progress(name) as display:

            def show(status: str, done: int, total: int) -> None:
                nonlocal state
                state = _describe_progress(status, done, total)
                display(status, done, total)

            while True:
                try:
                    with linearizable_reads():
                        if await poll(show):
                            return cli_errors.DONE
                except errors.Unavailable as error:
                    state = f"cluster unavailable: {error.reason or error.detail}"
                    if advice := proxies.hint_for(error):
                        show(f"{state}; {advice}", 0, 0)
                remaining_s = deadline - asyncio.get_running_loop().time()
                if remaining_s <= 0.0:
                    break
                await asyncio.sleep(min(POLL_S, remaining_s))
    except errors.ShardCoordinatorError:
        raise
    except BaseException:
        print_status(f"{name} continues; {hint}")
        raise
    print_status(f"shardctl: timed out after {timeout_s:g} s ({state}); {name} continues; {hint}")
    return cli_errors.WAIT_TIMED_OUT
