"""`VirtualTime`, which makes an idle event loop jump to its next timer instead of sleeping.

`take()` switches a loop to virtual time, and `give_back()` returns it to real time. After `limit_s`
virtual seconds, the loop raises `TimeLimitReached`.
"""

import asyncio
import threading
import time

import pytest

from shard_coordinator._support.user_code.callbacks import run_callback
from shard_coordinator.testing.virtual_time import TimeLimitReached, VirtualTime


def run_on_virtual_time(main, limit_s=1e6):
    """Run `main(clock)` on an event loop of its own."""

    async def with_clock():
        clock = VirtualTime(asyncio.get_running_loop(), limit_s)
        clock.take()
        try:
            return await main(clock)
        finally:
            clock.give_back()

    return asyncio.run(with_clock())


def test_a_virtual_hour_runs_timers_in_order_without_real_delay():
    async def main(clock):
        began_at, times_seen = clock.now(), []

        async def record_after(seconds):
            await asyncio.sleep(seconds)
            times_seen.append((seconds, round(clock.now() - began_at, 6)))

        await asyncio.gather(*map(record_after, (3600, 1, 60)))
        return times_seen

    real_began_at = time.monotonic()
    assert run_on_virtual_time(main) == [(1, 1.0), (60, 60.0), (3600, 3600.0)]
    assert time.monotonic() - real_began_at < 5


def test_no_time_passes_while_anything_is_ready_to_run():
    async def main(clock):
        began_at = clock.now()
        timer = asyncio.create_task(asyncio.sleep(0.001))
        for _ in range(1000):
            await asyncio.sleep(0)
        assert not timer.done()
        assert clock.now() == began_at

    run_on_virtual_time(main)


def test_asyncio_timeout_uses_virtual_time():
    async def main(clock):
        began_at = clock.now()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(30):
                await asyncio.Event().wait()
        assert clock.now() - began_at == pytest.approx(30)

    run_on_virtual_time(main)


@pytest.mark.parametrize(
    "in_thread", [asyncio.to_thread, run_callback], ids=["to_thread", "run_callback"]
)
def test_brief_work_in_threads_is_waited_for_and_takes_no_virtual_time(in_thread):
    """`run_callback` is how the kit runs a user's synchronous callback in a thread."""

    async def main(clock):
        began_at = clock.now()
        timer = asyncio.create_task(asyncio.sleep(0.01))
        await in_thread(time.sleep, 0.05)
        assert clock.now() == began_at
        assert not timer.done()

    run_on_virtual_time(main)


def test_time_advances_while_a_thread_is_blocked():
    """The loop waits only 0.5 s of real time for a thread, or a test of a hung stop would hang."""

    async def main(_clock):
        may_end = threading.Event()
        hung = asyncio.create_task(run_callback(may_end.wait, 30))
        await asyncio.sleep(3600)
        may_end.set()
        # True: the thread was released after the virtual hour, before its real 30 s timeout.
        assert await hung

    real_began_at = time.monotonic()
    run_on_virtual_time(main)
    assert time.monotonic() - real_began_at < 10


def test_sockets_work_in_virtual_time():
    async def main(_clock):
        async def echo(reader, writer):
            writer.write(await reader.readline())
            writer.close()

        server = await asyncio.start_server(echo, "127.0.0.1", 0)
        async with asyncio.timeout(10):  # virtual time must not jump while data is in transit
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(b"hello\n")
            assert await reader.readline() == b"hello\n"
        writer.close()
        server.close()

    run_on_virtual_time(main)


def test_the_time_limit_ends_a_stuck_test():
    async def main(_clock):
        async def send_heartbeats():
            while True:  # noqa: ASYNC110 - as heartbeats do
                await asyncio.sleep(1)

        heartbeat_task = asyncio.create_task(send_heartbeats())
        try:
            await asyncio.Event().wait()
        finally:
            heartbeat_task.cancel()

    with pytest.raises(TimeLimitReached):
        run_on_virtual_time(main, limit_s=100)


def test_real_time_resumes_without_going_backwards():
    async def main():
        loop = asyncio.get_running_loop()
        clock = VirtualTime(loop, limit_s=1e6)
        clock.take()
        await asyncio.sleep(1000)
        virtual_now = loop.time()
        clock.give_back()
        clock.give_back()  # a second call is harmless
        assert loop.time() >= virtual_now
        real_began_at = time.monotonic()
        await asyncio.sleep(0.02)
        assert time.monotonic() - real_began_at >= 0.015
        await asyncio.to_thread(int)  # threads still work

    asyncio.run(main())


def test_a_loop_may_end_while_its_time_is_virtual():
    """`asyncio.run` must shut down its thread pool without hanging or raising."""

    async def main():
        VirtualTime(asyncio.get_running_loop(), limit_s=1e6).take()
        await asyncio.to_thread(int)
        await asyncio.sleep(10)

    asyncio.run(main())


def test_an_unsupported_loop_is_rejected():
    uvloop = pytest.importorskip("uvloop")
    loop = uvloop.new_event_loop()
    try:
        with pytest.raises(RuntimeError, match="asyncio's own event loop"):
            VirtualTime(loop, limit_s=1.0)
    finally:
        loop.close()


@pytest.mark.parametrize("delay_s", [1e-12, 1e-10, 1.0])
@pytest.mark.parametrize("uptime_s", [100.0, 1e8])
def test_a_timer_runs_at_its_deadline_and_not_before_on_a_busy_loop(uptime_s, delay_s):
    async def main():
        loop = asyncio.get_running_loop()
        loop.time = lambda: uptime_s  # at 1e8, the tiny delays are lost in rounding
        clock = VirtualTime.shared(loop, limit_s=10)  # switches the loop to virtual time
        deadline, ran_at = clock.now() + delay_s, loop.create_future()
        loop.call_at(deadline, lambda: ran_at.set_result(clock.now()))
        await asyncio.sleep(0)
        assert deadline <= await ran_at < deadline + 1e-6

    asyncio.run(main())
