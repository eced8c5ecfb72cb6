"""Interrupts a `shardctl` command at one of its write requests, or loses its response.

The tests in this folder run random sequences of commands, and use this to check that an interrupted
command leaves the cluster consistent. `shardctl` runs in a thread of the test's process.
"""

import asyncio
import contextlib
import enum
import itertools
import re
import threading
from unittest.mock import patch

from shard_coordinator.network.transport import AiohttpTransport, TransportFailed


class Fault(enum.Enum):
    CTRL_C_BEFORE_WRITE = enum.auto()
    CTRL_C_AFTER_WRITE = enum.auto()
    LOST_RESPONSE = enum.auto()


def press_ctrl_c():
    raise KeyboardInterrupt


@contextlib.contextmanager
def inject_fault(fault: Fault | None, *, write_number: int):
    """Inject the fault, if any, into one write request of `shardctl`. The first has number 1."""
    real_request, write_numbers = AiohttpTransport.request, itertools.count(1)

    async def request(transport, method, url, **options):
        # Executors use the same transport class, but on the main thread.
        is_shardctl = threading.current_thread() is not threading.main_thread()
        is_write = method != "GET" and not re.search("dry_run|/preview", url)
        if not (fault and is_shardctl and is_write and next(write_numbers) == write_number):
            return await real_request(transport, method, url, **options)
        if fault is not Fault.CTRL_C_BEFORE_WRITE:
            await real_request(transport, method, url, **options)
        if fault is Fault.LOST_RESPONSE:
            raise TransportFailed("connection reset", was_sent=True)
        asyncio.get_running_loop().call_soon(press_ctrl_c)
        return await asyncio.Future()  # waits for the interrupt

    with patch.object(AiohttpTransport, "request", request):
        yield
