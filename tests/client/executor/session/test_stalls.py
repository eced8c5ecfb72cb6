"""After an event loop stall, `on_lease` reports LOST before any other callback runs.

No shard may act after that, even one whose start is still running. `on_lease` is the user's
callback for each new lease state: CONNECTED, SUSPENDED (renewals are late) or LOST (shards must
stop). A shard handle's `may_act()` says whether the executor may work on it now.

`fake` is a scripted coordinator, and `virtual_time.skip` simulates the stall. While
`fake.heartbeat_override` is set, every heartbeat gets that response. `executor.running()` maps each
started shard to its epoch.

`fake.assign` replaces all assignments, so without arguments it takes every shard away. The executor
begins with the shards a and b.
"""

import asyncio

import pytest

from shard_coordinator import LeaseState
from tests.client.assignments import to_release, to_run
from tests.client.fake_coordinator import HEARTBEAT_INTERVAL_S, FakeCoordinator, error_response
from tests.waiting import until

LEASE_S = 0.3


class StallLog:
    """Records callbacks as lines such as "start a" and "lease lost", and causes one stall.

    The executor would catch an assertion in a callback, so violations are collected in `errors`.
    """

    def __init__(self, virtual_time):
        self.virtual_time = virtual_time
        self.lines = []
        self.errors = []
        self.shards = {}
        self.states = []
        self.is_stall_requested = False
        self.line_count_at_stall = None  # None until the stall has happened

    @property
    def has_stalled(self):
        return self.line_count_at_stall is not None

    def may_any_shard_act(self):
        return any(shard.may_act() for shard in self.shards.values())

    def record_lease_state(self, state):
        self.states.append(state)
        self.lines.append(f"lease {state.value}")

    def record(self, callback, shard):
        self.shards[shard.key] = shard
        self.lines.append(f"{callback} {shard.key}")
        # Check the callbacks between the stall and the return of the lease.
        if self.has_stalled and self.states[-1] is not LeaseState.CONNECTED:
            if LeaseState.LOST not in self.states:
                self.errors.append(f"{callback} {shard.key} ran before LOST was reported")
            if self.may_any_shard_act():
                self.errors.append(f"a shard could act during {callback} {shard.key}")

    def stall_if_requested(self):
        if not self.is_stall_requested or self.has_stalled:
            return
        if not self.may_any_shard_act():
            self.errors.append("no shard could act before the stall")
        self.virtual_time.skip(3 * LEASE_S)
        self.line_count_at_stall = len(self.lines)
        if self.may_any_shard_act():
            self.errors.append("a shard could act right after the stall")

    async def wait_for_stall_and_loss(self):
        await until(lambda: self.has_stalled and LeaseState.LOST in self.states)

    def first_line_after_stall(self):
        """Return the first callback after the stall, ignoring a report of SUSPENDED."""
        later_lines = self.lines[self.line_count_at_stall :]
        return next(line for line in later_lines if line != "lease suspended")


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.lease_ttl_s = LEASE_S
    coordinator.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    return coordinator


def logging_executor(fake, log, **options):
    """An executor that records its callbacks in `log`. A requested stall happens in a start."""

    async def start(shard):
        log.record("start", shard)
        log.stall_if_requested()

    async def stop(shard):
        log.record("stop", shard)

    return fake.new_executor(
        leave_timeout_s=0.2,
        on_start=start,
        on_stop=stop,
        on_lease=log.record_lease_state,
        **options,
    )


async def test_a_blocking_callback_loses_the_lease_and_on_lease_runs_first(fake, virtual_time):
    log = StallLog(virtual_time)
    async with logging_executor(fake, log, max_concurrent_callbacks=4) as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.assign(**fake.assignments, c=to_run(epoch=7), d=to_run(epoch=8), e=to_run(epoch=9))
        log.is_stall_requested = True
        await log.wait_for_stall_and_loss()
        assert log.first_line_after_stall() == "lease lost"
        await until(lambda: "stop b" in log.lines)
        # Starts that were queued before the stall do not run after it.
        lost_at = log.lines.index("lease lost")
        await until(lambda: "lease connected" in log.lines[lost_at:])
        regained_at = log.lines.index("lease connected", lost_at)
        assert not any(line.startswith("start") for line in log.lines[lost_at:regained_at])
        await until(lambda: len(executor.running()) == 5)
        assert log.errors == []


async def test_a_start_that_blocks_the_loop_past_the_lease_and_then_fails_is_tried_again(
    fake, virtual_time
):
    states, tries = [], []

    async def start(shard):
        tries.append(shard.key)
        if len(tries) == 1:
            virtual_time.skip(3 * LEASE_S)
            raise OSError("the disk is slow, and then full")

    async with fake.new_executor(
        leave_timeout_s=0.2, on_start=start, on_stop=lambda _: None, on_lease=states.append
    ) as executor:
        await until(lambda: len(executor.running()) == 2)
        assert LeaseState.LOST in states
    assert len(tries) == 3  # two shards, and one retry


async def test_on_lease_runs_before_a_stop_that_was_decided_before_the_stall(fake, virtual_time):
    log = StallLog(virtual_time)
    async with logging_executor(fake, log) as executor:
        await until(lambda: len(executor.running()) == 2)
        runner = executor._components.runner
        perform = runner._perform  # schedules the callback for an action, such as a stop

        def perform_and_stall(action):
            perform(action)
            log.stall_if_requested()

        runner._perform = perform_and_stall
        log.is_stall_requested = True
        fake.assign(a=to_release(epoch=5), b=to_run(epoch=6))
        await log.wait_for_stall_and_loss()
        assert log.first_line_after_stall() == "lease lost"
        assert log.errors == []


async def test_on_lease_runs_before_the_callback_that_samples_loads(fake, virtual_time):
    log = StallLog(virtual_time)
    sample_interval_s = HEARTBEAT_INTERVAL_S / 2

    # This callback is async, so that it runs on the loop. A synchronous one could be handed to its
    # thread before the stall and run after it, which the executor cannot prevent.
    async def sample_loads():
        log.lines.append("loads")
        # Stall just before the next sample, so that it is the first thing to do afterwards.
        asyncio.get_running_loop().call_later(sample_interval_s - 0.001, log.stall_if_requested)
        return {}

    async with logging_executor(fake, log, loads=sample_loads) as executor:
        await until(lambda: len(executor.running()) == 2)
        log.is_stall_requested = True
        await log.wait_for_stall_and_loss()
        assert log.first_line_after_stall() == "lease lost"
        assert log.errors == []


async def test_may_act_is_false_inside_on_lease(fake):
    shards, observed = [], []

    def on_lease_change(state):
        if state is LeaseState.LOST:
            observed.extend(
                {"may_act": shard.may_act(), "has_lease": shard.lease_left_s > 0}
                for shard in shards
            )

    async with fake.new_executor(
        leave_timeout_s=0.2,
        on_start=shards.append,
        on_stop=lambda _: None,
        on_lease=on_lease_change,
    ) as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.lease_ttl_s = 2.0  # the stops begin 0.2 s before its end
        await fake.wait_for_heartbeats(3)  # so that the executor has the longer lease
        fake.heartbeat_override = error_response(503, "no_leader")
        await until(lambda: observed)
        # Neither shard may act, although a little of the lease is left for the stops.
        assert observed == [{"may_act": False, "has_lease": True} for _ in ("a", "b")]


async def test_an_error_in_on_lease_does_not_prevent_stops(fake):
    stopped = []

    def raises(state):
        raise ZeroDivisionError(state)

    async def stop(shard):
        stopped.append(shard.key)

    async with fake.new_executor(
        leave_timeout_s=0.2, on_start=lambda _: None, on_stop=stop, on_lease=raises
    ) as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.heartbeat_override = error_response(503, "no_leader")
        await until(lambda: sorted(stopped) == ["a", "b"])
        fake.heartbeat_override = None
        await until(lambda: len(executor.running()) == 2)


async def test_on_lease_must_be_a_plain_function(fake):
    async def on_lease_change(_):
        pytest.fail("called")

    with pytest.raises(TypeError, match="on_lease"):
        fake.new_executor(
            leave_timeout_s=0.2, on_start=print, on_stop=print, on_lease=on_lease_change
        )


async def test_a_start_that_hangs_across_a_lease_loss_never_acts_again(fake):
    start_may_end, started = asyncio.Event(), []

    async def start(shard):
        started.append(shard)
        if len(started) == 1:
            await start_may_end.wait()

    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(
        leave_timeout_s=0.2, on_start=start, on_stop=lambda _: None
    ) as executor:
        await until(lambda: started)
        assert started[0].may_act()
        fake.heartbeat_override = error_response(503, "no_leader")
        await until(lambda: executor.lease_state is LeaseState.LOST)
        fake.heartbeat_override = None
        fake.assign()
        await until(lambda: executor.lease_state is LeaseState.CONNECTED)
        # The shard may have another owner, even though the executor's lease is valid.
        assert not started[0].may_act()
        # A new epoch does not revive the old handle. A new start follows the hung one.
        fake.assign(a=to_run(epoch=9))
        await asyncio.sleep(0.1)
        assert not started[0].may_act()
        start_may_end.set()
        await until(lambda: executor.running() == {"a": 9})
        assert started[1].may_act()


async def test_a_hung_start_never_acts_again_once_renewals_have_excluded_its_shard(fake):
    start_may_end, started = asyncio.Event(), []

    async def start(shard):
        started.append(shard)
        await start_may_end.wait()

    fake.assign(a=to_run(epoch=5))
    async with fake.new_executor(
        leave_timeout_s=0.2, on_start=start, on_stop=lambda _: None
    ) as executor:
        await until(lambda: started)
        fake.assign(a=to_release(epoch=5))
        fake.not_renewed = ["a"]  # the release is overdue, so renewals exclude the shard
        await until(lambda: not started[0].may_act())
        fake.not_renewed = []  # granted to another executor
        fake.assign()
        await fake.wait_for_heartbeats(3)
        assert executor.lease_state is LeaseState.CONNECTED
        assert not started[0].may_act()
        await until(lambda: started[0].lease_left_s == 0.0)  # its own lease is not renewed
        assert executor.lease_state is LeaseState.CONNECTED
        start_may_end.set()
