"""Tries the command once, and then runs the scenarios side by side."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from coordinator.conformance.node import private_node
from coordinator.conformance.process import Stdout
from coordinator.conformance.results import (
    BrokenRuleError,
    NotCheckedError,
    Outcome,
    Result,
    UnusableCommandError,
)
from coordinator.conformance.scenario import Scenario
from coordinator.conformance.stalls import Stalls
from coordinator.conformance.trial import LEASE_S, START_S, Setup, Trial, until

AT_ONCE: Final = 12
"""Scenarios mostly wait, so this many run side by side."""
_ATTEMPTS: Final = 2
"""A scenario that could not be checked is repeated. One that has failed never is."""
_SLOW_STOP_S: Final = 0.3
"""A mistake around a shorter stop would be too close to `OUTPUT_DELAY_S` to show."""
_BETWEEN_MOVES_S: Final = 0.33
"""Spreads the first three releases over one period of a one-second timer."""
_FIRST_STOPS_S: Final = 5.0
"""How long to wait for those stops. A missing one is left for the scenarios to report."""
_LATE_REQUEST_S: Final = 0.3
"""How long after an exit a request that was already sent may still arrive."""


async def check(
    command: Sequence[str], scenarios: Sequence[Scenario], on_result: Callable[[Result], None]
) -> None:
    """Report each scenario's result as it ends. Raises UnusableCommandError."""
    stalls = Stalls()
    watching = asyncio.create_task(stalls.watch())
    try:
        async with private_node() as node:
            setup, stop_s = await _try_command(Setup(command, node, stalls))
            await _run_all(setup, scenarios, stop_s, on_result)
    finally:
        watching.cancel()


async def _try_command(setup: Setup) -> tuple[Setup, float]:
    """Start it alone, so that its first error is shown once. Return what `_observe` has found.

    If it prints no start, it may have failed to open `/dev/stdout`, so try again with a pipe.
    """
    async with contextlib.AsyncExitStack() as stack:
        trial = Trial(setup, stack, shard_count=3)
        try:
            return await _observe(trial)
        except UnusableCommandError:
            output = trial.process.output
            if setup.stdout is Stdout.PIPE or output.prefixed_start or any(output.runs.values()):
                raise
    return await _try_command(replace(setup, stdout=Stdout.PIPE))


async def _observe(trial: Trial) -> tuple[Setup, float]:
    """Return the setup that suits the command, and how long its stops take.

    The shards are released at different times, and the shortest stop counts, so that an executor
    that acts on a slow timer does not seem slow.
    """
    try:
        await trial.begin()
        for key in trial.keys:
            await trial.move(key)
            await asyncio.sleep(_BETWEEN_MOVES_S)
    except NotCheckedError as error:
        raise trial.unusable(str(error)) from error
    process, asked_at = trial.process, trial.proxy.traffic.asked_to_release_at
    output = process.output
    await until(lambda: not any(map(output.is_running, trial.keys)), _FIRST_STOPS_S)
    if process.has_ended:
        await until(lambda: process.status is not None, 1)
        raise trial.unusable(f"The command {process.describe_end()} without any fault.")
    if output.comes_in_blocks:
        raise trial.unusable("The command's stdout is buffered. Flush it after each line.")
    stops_s = (output.runs[key][-1].stopped_at - at for key, at in asked_at.items())
    start_s = START_S + AT_ONCE * (trial.began_at - process.started_at)
    stdout = Stdout.SOCKET_OF_SHARDS if output.has_process_per_shard() else Stdout.PIPE
    return replace(trial.setup, start_s=start_s, stdout=stdout), min(stops_s, default=math.inf)


async def _run_all(
    setup: Setup, scenarios: Sequence[Scenario], stop_s: float, on_result: Callable[[Result], None]
) -> None:
    waiting = iter(scenarios)

    async def run_waiting() -> None:
        for scenario in waiting:
            on_result(await _run(setup, scenario, stop_s))

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(AT_ONCE):
                group.create_task(run_waiting())
    except* UnusableCommandError as errors:
        first = errors.exceptions[0]
        advice = (
            f"It worked alone, but up to {AT_ONCE} copies run at once. They must not share a port "
            "or a file."
        )
        raise UnusableCommandError(f"{first} {advice}", getattr(first, "output", ())) from None


async def _run(setup: Setup, scenario: Scenario, stop_s: float) -> Result:
    for _ in range(_ATTEMPTS):
        result = await _attempt(setup, scenario)
        if result.result is not Outcome.NOT_CHECKED:
            break
    if result.result is Outcome.PASSED and scenario.needs_slow_stops and stop_s < _SLOW_STOP_S:
        why = (
            f"Its stops take {stop_s:.2f} s, so a mistake would not show. Let each stop wait for "
            'half a second before it prints "stop KEY".'
        )
        return _result(scenario, Outcome.NOT_CHECKED, why)
    return result


async def _attempt(setup: Setup, scenario: Scenario) -> Result:
    async with contextlib.AsyncExitStack() as stack:
        trial = Trial(setup, stack, scenario.shard_count)
        try:
            await scenario.play(trial)
            _require_no_early_end(trial, may_exit=scenario.may_exit)
        except BrokenRuleError as error:
            outcome, why = Outcome.FAILED, str(error)
        except NotCheckedError as error:
            outcome, why = Outcome.NOT_CHECKED, str(error)
        else:
            return _result(scenario, Outcome.PASSED)
        return _result(scenario, outcome, trial.with_rejection(why), trial.last_lines())


def _require_no_early_end(trial: Trial, *, may_exit: bool) -> None:
    """The end of its output counts as the end of its shards, and so can hide a mistake."""
    process, traffic = trial.process, trial.proxy.traffic
    if traffic.alive_at > process.ended_at + _LATE_REQUEST_S:
        raise NotCheckedError(
            "Its stdout closed while it kept running. Start it with `exec`, and without a pipe."
        )
    if not may_exit and process.ended_at < traffic.renewed_at + LEASE_S / 2:
        raise NotCheckedError(f"It {process.describe_end()} while its lease was valid.")


def _result(
    scenario: Scenario, outcome: Outcome, why: str = "", output: Sequence[str] = ()
) -> Result:
    return Result(
        name=scenario.name,
        rule=scenario.rule,
        result=outcome,
        proxy=scenario.proxy,
        executor=why,
        output=output,
    )
