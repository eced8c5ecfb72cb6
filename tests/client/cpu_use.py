"""Uses known amounts of CPU time, and checks which shards were charged for them."""

import asyncio
import time

import pytest


def burn_cpu(seconds):
    """Use this much CPU time without yielding, and return the exact amount."""
    started_at = time.thread_time()
    while (used := time.thread_time() - started_at) < seconds:
        pass
    return used


async def compute(seconds):
    """Use this much CPU time in steps that yield to the event loop, and return the exact amount."""
    used = 0.0
    while used < seconds:
        used += burn_cpu(0.005)
        await asyncio.sleep(0)
    return used


def assert_shares(recorder, **used):
    """Check that each shard's fraction of the recorded CPU matches `used`, its seconds by key.

    This ends the recorder's measurement window, so a later check covers only later work.
    """
    window = recorder.window()
    shares = {key: share / window.cpu_s for (_, key), share in window.shares.items()}
    total = sum(used.values())
    # The tolerance of 0.1 allows for CPU that the event loop and the test itself use.
    assert shares == pytest.approx({key: cpu_s / total for key, cpu_s in used.items()}, abs=0.1)
    assert sum(shares.values()) == pytest.approx(1)
