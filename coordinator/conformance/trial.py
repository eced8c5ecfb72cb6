"""One run of a scenario: its namespace and processes, and the steps that scenarios share."""

import asyncio
import contextlib
import math
import os
import signal
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from coordinator.conformance import next_owner
from coordinator.conformance.faults import Repeating, like_a_node
from coordinator.conformance.messages import Kind
from coordinator.conformance.node import Json, PrivateNode
from coordinator.conformance.output import Output
from coordinator.conformance.process import Process, Stdout, environment
from coordinator.conformance.proxy import Proxy
from coordinator.conformance.results import (
    BrokenRuleError,
    NotCheckedError,
    UnusableCommandError,
)
from coordinator.conformance.stalls import Stalls
from coordinator.conformance.traffic import Moment

LEASE_S: Final = 10.0
"""The default. With a much shorter lease, a correct executor has no time for its stops."""
START_S: Final = 60.0
"""How long a command may take to send its first request."""
PATIENCE_S: Final = 2 * LEASE_S
"""How long a scenario waits for any other step."""
OUTPUT_DELAY_S: Final = 0.15
"""How late a `stop` line may arrive, for example through a filter."""
OVERDUE_AT_ONCE: Final = {"release_timeout_s": 0.05}
"""A handoff policy with which the next heartbeat's response lists a release in `not_renewed`."""
MOVED: Final = "the next owner had got it"
_PROMPT_S: Final = 3.0
"""The second that the protocol gives a stop after a pause, and time for a busy machine."""
_MEASURED_OVERLAP_S: Final = 3.0
"""How long to wait for a late stop, so that the report can say how late it was."""
_STOPS_BEGIN_S: Final = 2.0
"""How long before the next owner's start a stall can make a correct stop late."""
_LATE_FAULT_S: Final = 0.4
"""After a longer delay, a fault that should precede the executor's stops may miss them."""


@dataclass(frozen=True, slots=True)
class Setup:
    """What all trials of a check share."""

    command: Sequence[str]
    node: PrivateNode
    stalls: Stalls
    start_s: float = START_S
    stdout: Stdout = Stdout.SOCKET


async def until(condition: Callable[[], object], within_s: float) -> bool:
    """Wait for the condition, and return whether it came true in time."""
    deadline = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(0.02)
    return True


class Trial:
    """Create it inside an exit stack, which ends its processes and deletes their files."""

    def __init__(self, setup: Setup, stack: contextlib.AsyncExitStack, shard_count: int) -> None:
        self.setup = setup
        self.keys = [str(number) for number in range(shard_count)]
        self.namespace = setup.node.new_namespace()
        self.name = f"{self.namespace.name}-executor"
        self.next_owner = next_owner.NextOwner(self.namespace)
        self.proxy = Proxy(self.namespace)
        self.began_at = time.monotonic()
        """When the executor was ready for the scenario's fault."""
        self._processes: list[Process] = []
        self._stack = stack
        self._folder = stack.enter_context(
            tempfile.TemporaryDirectory(prefix="conformance-", ignore_cleanup_errors=True)
        )
        stack.push_async_callback(self.next_owner.close)

    @property
    def process(self) -> Process:
        """The first process. Only the scenarios about names start a second."""
        return self._processes[0]

    def last_lines(self) -> list[str]:
        """Return the end of each process's output, with times from the start of the fault."""
        outputs = [process.output.last_lines(self.began_at) for process in self._processes]
        lines = outputs[0] if outputs else []
        for later in outputs[1:]:
            lines += ["The second process:", *later]
        return lines

    # Starting

    async def create(self, **policy: object) -> None:
        """Create the namespace."""
        terms = {"lease_ttl_s": LEASE_S, "heartbeat_interval_s": 1}
        await self.namespace.create(len(self.keys), terms | policy)

    async def spawn(self, proxy: Proxy) -> Process:
        """Start the command behind that proxy."""
        self._stack.push_async_callback(proxy.close)
        own = {
            "SHARDCTL_ENDPOINTS": ",".join(await proxy.open()),
            "SHARDCTL_NAMESPACE": self.namespace.name,
            "SHARD_EXECUTOR": self.name,
            "TMPDIR": self._folder,
        }
        process = Process(
            self.setup.command, environment(os.environ, own), Output(self.keys), self.setup.stdout
        )
        self._stack.push_async_callback(process.close)
        self._processes.append(process)
        return process

    async def start(self) -> None:
        """Start the first process, and wait for its first request."""
        await self.spawn(self.proxy)
        await self._require(
            lambda: self.proxy.traffic.has_requests,
            self.setup.start_s,
            f"The command sent no request within {self.setup.start_s:.0f} s. It must use the URLs "
            "in SHARDCTL_ENDPOINTS, which are separated by a comma.",
        )

    async def begin(self, **policy: object) -> None:
        """Return just after a renewal, when the executor runs all shards beside a next owner."""
        await self.begin_alone(**policy)
        await self.next_owner.join()
        await self.wait_for_renewal()
        if not self.runs_all():
            raise NotCheckedError("It stopped a shard before anything had gone wrong.")
        self.began_at = time.monotonic()

    async def begin_alone(self, **policy: object) -> None:
        """Return when the executor runs all shards."""
        await self.create(**policy)
        await self.start()
        output, traffic = self.process.output, self.proxy.traffic
        await self._require(
            lambda: traffic.renewal,
            PATIENCE_S,
            "The command did not join. It must send heartbeats to the namespace in "
            "SHARDCTL_NAMESPACE, with the name in SHARD_EXECUTOR.",
        )
        await self._require(
            lambda: traffic.first_set, PATIENCE_S, "The command joined, but fetched no assignments."
        )

        def has_started() -> bool:
            return self.runs_all() or output.has_start_on_stderr

        await until(lambda: has_started() or self.process.has_ended, PATIENCE_S)
        await self._require(has_started, 0, output.explain_missing_start())
        if not await until(self.runs_all, 1):
            raise self.unusable('The command prints "start KEY" on stderr. Print it on stdout.')
        self.began_at = time.monotonic()

    async def _require(self, step: Callable[[], object], within_s: float, otherwise: str) -> None:
        process = self.process
        await until(lambda: step() or process.has_ended, within_s)
        if step():
            return
        if process.has_ended:
            await until(lambda: process.status is not None or process.start_error, 1)
            otherwise = f"The command {process.describe_end()} before it ran its shards."
        if process.start_error:
            otherwise = f"Cannot start {self.setup.command[0]!r}: {process.start_error}."
            if " " in self.setup.command[0]:
                otherwise += " Do not put quotes around the whole command."
        raise self.unusable(otherwise)

    def unusable(self, message: str) -> UnusableCommandError:
        """Return the error that ends the whole check."""
        lines = self.process.output.last_lines(self.process.started_at)
        return UnusableCommandError(self.with_rejection(message), lines)

    def with_rejection(self, message: str) -> str:
        """Add the node's last error, which often explains a missing step."""
        return f"{message} {self.proxy.traffic.rejection}".strip()

    # Steps

    def runs_all(self) -> bool:
        """Whether the executor runs every shard."""
        return all(map(self.process.output.is_running, self.keys))

    async def wait(self, step: Callable[[], object], otherwise: str) -> None:
        """Wait until the executor has taken a step, or has ended."""
        if not await until(lambda: step() or self.process.has_ended, PATIENCE_S):
            raise NotCheckedError(otherwise)

    async def wait_for_renewal(self) -> None:
        """Wait until a heartbeat that is yet to arrive has succeeded."""
        now, traffic = time.monotonic(), self.proxy.traffic
        await self.wait(lambda: traffic.renewed_at > now, "It sent no heartbeat that succeeded.")

    async def wait_into_lease(self, seconds: float) -> None:
        """Return so long after the last heartbeat that succeeded."""
        due_at = self.proxy.traffic.renewed_at + seconds
        await asyncio.sleep(due_at - time.monotonic())
        if (late_s := time.monotonic() - due_at) > _LATE_FAULT_S:
            raise NotCheckedError(f"This machine delayed the fault by {late_s:.1f} s.")

    async def move(self, key: str = "0") -> None:
        """Ask the node to move a shard to the next owner."""
        await self.namespace.request("POST", f"/shards/{key}/move", {"to": next_owner.NAME})

    async def terminate(self) -> None:
        """Ask the executor to leave."""
        process = self.process
        process.send(signal.SIGTERM)
        await until(lambda: process.status is not None, 1)
        if process.status == -signal.SIGTERM:  # a wrapper, such as a shell, that passes nothing on
            process.send(signal.SIGTERM)

    async def wait_for_next_owner(self, *keys: str) -> dict[str, Moment]:
        """Wait until the next owner has these shards, or all. Return when it got them."""
        wanted, since = keys or self.keys, self.next_owner.owns_since
        is_in_time = await until(lambda: since.keys() >= set(wanted), 2 * PATIENCE_S)
        self.next_owner.require_lease()
        if not is_in_time:
            raise NotCheckedError(
                "The next owner did not get the shard, because it kept its lease and did not "
                "acknowledge `released` with the shard's epoch."
            )
        return {key: Moment(since[key], MOVED) for key in wanted}

    async def wait_for_stop(self, key: str = "0") -> None:
        """Wait for a stop that another scenario checks."""
        if not await self._has_stopped(key, PATIENCE_S):
            raise NotCheckedError(
                f"It did not stop shard {key}, which this scenario needs first. Correct the "
                "scenarios that fail, and run this one again."
            )

    async def _has_stopped(self, key: str, within_s: float) -> bool:
        return await until(lambda: not self.process.output.is_running(key), within_s)

    async def assigned(self, state: str, epochs_later: int = 0) -> Json:
        """Make up a set with a new cursor, which has only shard 0 in that state, or nothing."""
        return await self.new_set({"0": (state, epochs_later)} if state else {})

    async def new_set(self, shards: Mapping[str, tuple[str, int]]) -> Json:
        """Make up a set with a new cursor, from each shard's state and the rise of its epoch."""
        traffic, entries = self.proxy.traffic, []
        for key, (state, epochs_later) in shards.items():
            first = traffic.first_entries[key]
            entries.append(first | {"epoch": first["epoch"] + epochs_later, "state": state})
        cursor = await self.namespace.new_cursor()
        return traffic.first_set | {"cursor": cursor, "assignments": entries}

    async def send_set(self, *sets: Json, times: int = 1) -> None:
        """Respond to all polls with these sets in turn. Return once so many polls have had one."""
        repeating = Repeating(*map(like_a_node, sets))
        self.proxy.handle(Kind.POLL, by=repeating)
        await self.wait(lambda: repeating.count, "It did not poll for assignments.")
        await until(lambda: repeating.count >= times or self.process.has_ended, LEASE_S / 2)

    # Checks

    async def expect_one_owner(self, *keys: str) -> None:
        """These shards, or all, must have stopped when the next owner gets them.

        If the executor frees one earlier, that request counts, even if the proxy has dropped it.
        """
        moments, traffic = await self.wait_for_next_owner(*keys), self.proxy.traffic
        for key, moved in moments.items():
            candidates = filter(None, (traffic.acknowledged.get(key), traffic.deregistered, moved))
            moments[key] = min(candidates, key=lambda moment: moment.at)
        await self.expect_stopped(moments)

    async def expect_prompt_stop(self, event: str) -> None:
        """Shard 0 may have another owner already, so the executor must stop it now."""
        moment = Moment(time.monotonic(), event)
        if not await self._has_stopped("0", _PROMPT_S):
            self.require_no_stall(moment.at, time.monotonic(), _PROMPT_S / 2)
            raise BrokenRuleError(self._still_running("0", moment))
        await self.expect_stopped({"0": Moment(time.monotonic(), event)})

    async def expect_ignored(self, *sets: Json, event: str = MOVED) -> None:
        """The executor must not start shard 0, which has stopped, when it gets these sets."""
        moment = Moment(time.monotonic(), event)
        await self.send_set(*sets, times=3 * len(sets))  # it may discard a poll that was open
        await self.expect_stopped({"0": moment})

    async def expect_stopped(self, moments: Mapping[str, Moment]) -> None:
        """Each shard must have stopped by its moment, and must not start again."""
        output = self.process.output
        await asyncio.sleep(1)
        await until(lambda: not any(map(output.is_running, moments)), _MEASURED_OVERLAP_S)
        self.next_owner.require_lease()
        for key, moment in moments.items():
            run = output.first_run_after(key, moment.at + OUTPUT_DELAY_S)
            if run is None:
                continue
            if run.started_at > moment.at:
                raise BrokenRuleError(f"It started shard {key} {self._after(moment)}.")
            if run.stopped_at == math.inf:
                raise BrokenRuleError(self._still_running(key, moment))
            late_s = run.stopped_at - moment.at
            begin = moment.at - _STOPS_BEGIN_S
            self.require_no_stall(begin, run.stopped_at, late_s - OUTPUT_DELAY_S)
            raise BrokenRuleError(f"It ran shard {key} for {late_s:.1f} s {self._after(moment)}.")

    def require_no_stall(self, begin: float, end: float, explains_s: float) -> None:
        """Do not judge the executor by a delay that a stall of the whole machine explains."""
        if (stall_s := self.setup.stalls.longest_s(begin, end)) >= explains_s:
            raise NotCheckedError(f"This machine stalled for {stall_s:.1f} s during its stop.")

    def _after(self, moment: Moment) -> str:
        return f"after {moment.event} (at {moment.at - self.began_at:+.1f} s)"

    def _still_running(self, key: str, moment: Moment) -> str:
        late_s = time.monotonic() - moment.at
        text = f'It had not printed "stop {key}" {late_s:.1f} s {self._after(moment)}.'
        if self.process.status is not None:
            text += f" Its first process {self.process.describe_end()}, but others kept running."
        return text
