"""After an event loop stall, `on_lease` reports LOST before any other callback runs.

No shard may act after that, even one whose start is still running. The executor talks to a
`FakeCoordinator` with a lease of 0.3 s, and `virtual_time.skip` simulates the stall.
`fake.assign(a=(5, "run"))` replaces its assignments: run shard "a" under epoch 5.

`on_lease` is the user's callback for each new lease state: CONNECTED, SUSPENDED (renewals are late)
or LOST (shards must stop). `loads` is the user's callback that samples shard loads. A shard
handle's `may_act()` says whether the executor may work on it now. `executor.running()` maps each
started shard to its epoch. While `fake.heartbeat_error` is set, every heartbeat gets that response.
"""

import asyncio

import pytest

from shard_coordinator import LeaseState
from tests.client.fake_coordinator import INTERVAL_S, FakeCoordinator, error_response
from tests.waiting import until

LEASE_S = 0.3


class StallLog:
    """Records callbacks in order, causes one stall, and checks that no shard acts after it."""

    def __init__(self, stall):
        self.stall = stall
        self.lines = []
        self.shards = {}
        self.states = []
        self.stall_requested = asyncio.Event()
        self.stall_index = None  # the index in `lines` at which the stall ended

    def record_lease_state(self, state):
        self.states.append(state)
        self.lines.append(("lease", state.value))

    def record(self, event, shard):
        self.shards[shard.key] = shard
        self.lines.append((event, shard.key))
        # From the stall until the lease is regained, LOST has been reported and no shard may act.
        if self.stall_index is not None and self.states[-1] is not LeaseState.CONNECTED:
            assert LeaseState.LOST in self.states
            assert not any(shard.may_act() for shard in self.shards.values())

    def stall_if_requested(self):
        if self.stall_requested.is_set() and self.stall_index is None:
            assert any(shard.may_act() for shard in self.shards.values())
            self.stall(3 * LEASE_S)
            self.stall_index = len(self.lines)
            assert not any(shard.may_act() for shard in self.shards.values())


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.ttl_s = LEASE_S
    coordinator.assign(a=(5, "run"), b=(6, "run"))
    return coordinator


def logging_executor(fake, log, **options):
    """An executor that records its callbacks in `log`. A requested stall happens in a start."""

    async def start(shard):
        log.record("start", shard)
        log.stall_if_requested()

    async def stop(shard):
        log.record("stop", shard)

    return fake.executor(
        leave_timeout_s=0.2,
        on_start=start,
        on_stop=stop,
        on_lease=log.record_lease_state,
        **options,
    )


def first_line_after_stall(log):
    """Return the first callback after the stall, ignoring a report of SUSPENDED."""
    return next(line for line in log.lines[log.stall_index :] if line != ("lease", "suspended"))


async def test_a_blocking_callback_loses_the_lease_and_on_lease_runs_first(fake, virtual_time):
    log = StallLog(virtual_time.skip)
    async with logging_executor(fake, log, max_concurrent_callbacks=4) as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.assign(a=(5, "run"), b=(6, "run"), c=(7, "run"), d=(8, "run"), e=(9, "run"))
        log.stall_requested.set()
        await until(lambda: log.stall_index is not None)
        await until(lambda: LeaseState.LOST in log.states)
        assert first_line_after_stall(log) == ("lease", "lost")
        await until(lambda: ("stop", "b") in log.lines)
        # Starts that were queued before the stall do not run after it.
        lost_at = log.lines.index(("lease", "lost"))
        await until(lambda: ("lease", "connected") in log.lines[lost_at:])
        back_at = log.lines.index(("lease", "connected"), lost_at)
        assert not [line for line in log.lines[lost_at:back_at] if line[0] == "start"]
        await until(lambda: len(executor.running()) == 5)


async def test_a_start_that_blocks_the_loop_past_the_lease_and_then_fails_is_tried_again(
    fake, virtual_time
):
    states, tries = [], []

    async def start(shard):
        tries.append(shard.key)
        if len(tries) == 1:
            virtual_time.skip(3 * LEASE_S)
            raise OSError("the disk is slow, and then full")

    async with fake.executor(
        leave_timeout_s=0.2, on_start=start, on_stop=lambda _: None, on_lease=states.append
    ) as executor:
        await until(lambda: len(executor.running()) == 2)
        assert LeaseState.LOST in states
    assert len(tries) == 3  # two shards, and one retry


@pytest.mark.parametrize("callback", ["stop", "loads"])
async def test_on_lease_runs_before_every_other_kind_of_callback(fake, virtual_time, callback):
    log = StallLog(virtual_time.skip)

    # A plain function could have been passed to its thread before the stall, and run after it.
    async def loads():
        log.lines.append(("loads", ""))
        # Stall just before the next sample, so that it is the first thing to do afterwards.
        asyncio.get_running_loop().call_later(INTERVAL_S / 2 - 0.001, log.stall_if_requested)
        return {}

    async with logging_executor(
        fake, log, loads=loads if callback == "loads" else None
    ) as executor:
        await until(lambda: len(executor.running()) == 2)
        log.stall_requested.set()
        if callback == "stop":
            fake.assign(a=(5, "release"), b=(6, "run"))
            # Stall between the decision to stop and the stop callback.
            runner, perform = executor._components.runner, executor._components.runner._perform

            def perform_and_stall(action):
                perform(action)
                log.stall_if_requested()

            runner._perform = perform_and_stall
        await until(lambda: log.stall_index is not None)
        await until(lambda: LeaseState.LOST in log.states)
        assert first_line_after_stall(log) == ("lease", "lost")


async def test_may_act_is_false_inside_on_lease(fake):
    shards, observed = [], []

    def on_lease_change(state):
        if state is LeaseState.LOST:
            observed.append(
                [
                    {"may_act": shard.may_act(), "has_lease_left": shard.lease_left_s > 0}
                    for shard in shards
                ]
            )

    async with fake.executor(
        leave_timeout_s=0.2,
        on_start=shards.append,
        on_stop=lambda _: None,
        on_lease=on_lease_change,
    ) as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.ttl_s = 2.0  # the stops begin 0.2 s before its end
        count_before = len(fake.heartbeats)
        await until(lambda: len(fake.heartbeats) > count_before + 2)
        fake.heartbeat_error = error_response(503, "no_leader")
        await until(lambda: observed)
        # Neither shard may act, although a little of the lease is left for the stops.
        assert observed == [[{"may_act": False, "has_lease_left": True}] * 2]


async def test_an_error_in_on_lease_does_not_prevent_stops(fake):
    stopped = []

    def raises(state):
        raise ZeroDivisionError(state)

    async def stop(shard):
        stopped.append(shard.key)

    async with fake.executor(
        leave_timeout_s=0.2, on_start=lambda _: None, on_stop=stop, on_lease=raises
    ) as executor:
        await until(lambda: len(executor.running()) == 2)
        fake.heartbeat_error = error_response(503, "no_leader")
        await until(lambda: sorted(stopped) == ["a", "b"])
        fake.heartbeat_error = None
        await until(lambda: len(executor.running()) == 2)


async def test_on_lease_must_be_a_plain_function(fake):
    async def on_lease_change(_):
        pytest.fail("called")

    with pytest.raises(TypeError, match="on_lease"):
        fake.executor(leave_timeout_s=0.2, on_start=print, on_stop=print, on_lease=on_lease_change)


async def test_a_start_that_hangs_across_a_lease_loss_never_acts_again(fake):
    start_may_end, started = asyncio.Event(), []

    async def start(shard):
        started.append(shard)
        if len(started) == 1:
            await start_may_end.wait()

    fake.assign(a=(5, "run"))
    async with fake.executor(
        leave_timeout_s=0.2, on_start=start, on_stop=lambda _: None
    ) as executor:
        await until(lambda: started)
        assert started[0].may_act()
        fake.heartbeat_error = error_response(503, "no_leader")
        await until(lambda: executor.lease_state is LeaseState.LOST)
        fake.heartbeat_error = None
        fake.assign()
        await until(lambda: executor.lease_state is LeaseState.CONNECTED)
        # The shard may have another owner, even though the executor's lease is valid.
        assert not started[0].may_act()
        # A new epoch does not revive the old handle. A new start follows the hung one.
        fake.assign(a=(9, "run"))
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

    fake.assign(a=(5, "run"))
    async with fake.executor(
        leave_timeout_s=0.2, on_start=start, on_stop=lambda _: None
    ) as executor:
        await until(lambda: started)
        fake.assign(a=(5, "release"))
        fake.not_renewed = ["a"]  # the release is overdue, so renewals exclude the shard
        await until(lambda: not started[0].may_act())
        fake.not_renewed = []  # granted to another executor
        fake.assign()
        count_before = len(fake.heartbeats)
        await until(lambda: len(fake.heartbeats) > count_before + 2)
        assert executor.lease_state is LeaseState.CONNECTED
        assert not started[0].may_act()
        await until(lambda: started[0].lease_left_s == 0.0)  # its own lease is not renewed
        assert executor.lease_state is LeaseState.CONNECTED
        start_may_end.set()


async def test_the_executor_regains_its_lease_after_a_start_blocks_past_it_and_raises(
    fake, virtual_time
):
    states, attempts = [], []

    def stall():
        virtual_time.skip(3 * LEASE_S)
        raise ZeroDivisionError

    async def start(shard):
        attempts.append(shard.key)
        if len(attempts) == 1:
            stall()

    async with fake.executor(
        leave_timeout_s=0.2, on_start=start, on_stop=lambda _: None, on_lease=states.append
    ) as executor:
        await until(lambda: LeaseState.LOST in states)
        await until(lambda: len(executor.running()) == 2)
