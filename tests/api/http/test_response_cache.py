"""`ResponseCache` keeps response bodies that are expensive to build, and shares builds."""

import asyncio

import pytest

from coordinator.api.http.response_cache import ENTRIES_MAX, TTL_FACTOR, ResponseCache
from coordinator.runtime.clock import Clock

BUILD_S = 0.1


class ManualClock(Clock):
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return 0


class CountingBuilder:
    """Builds the bodies b"1", b"2" and so on, each of which takes `BUILD_S` on the clock."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock, self._count = clock, 0

    async def build(self) -> bytes:
        await asyncio.sleep(0)
        self._clock.now += BUILD_S
        self._count += 1
        return b"%d" % self._count


async def test_a_body_is_shared_for_a_multiple_of_its_build_time():
    clock = ManualClock()
    cache, build = ResponseCache(clock), CountingBuilder(clock).build
    assert await asyncio.gather(*(cache.get("key", build) for _ in range(3))) == [b"1"] * 3

    # Check 1 ms before the entry expires, and 1 ms after.
    clock.now += BUILD_S * TTL_FACTOR - 0.001
    assert await cache.get("key", build) == b"1"
    clock.now += 0.002
    assert await cache.get("key", build) == b"2"
    assert await cache.get("other key", build) == b"3"


async def test_cache_survives_cancellation_and_does_not_store_failures():
    cache = ResponseCache(ManualClock())
    proceed = asyncio.Event()

    async def fail_to_build() -> bytes:
        raise RuntimeError

    async def build_when_allowed() -> bytes:
        await proceed.wait()
        return b"body"

    # A failed build is not cached, so the next request for the same key builds again.
    with pytest.raises(RuntimeError):
        await cache.get("key", fail_to_build)
    # Two requests share one build. Cancelling the first must not fail the second.
    cancelled, remaining = (
        asyncio.ensure_future(cache.get("key", build_when_allowed)) for _ in range(2)
    )
    await asyncio.sleep(0)
    cancelled.cancel()
    proceed.set()
    assert await remaining == b"body"


async def test_cache_size_is_bounded():
    clock = ManualClock()
    cache, build = ResponseCache(clock), CountingBuilder(clock).build
    for number in range(ENTRIES_MAX + 3):
        await cache.get(number, build)
    assert len(cache._entries) == ENTRIES_MAX
