"""The blocking forms of `call`, `call_many` and `receive`, in a worker thread with a real node."""

import asyncio
import contextlib
import contextvars
import subprocess
import sys
import threading

import pytest

from shard_coordinator import Misdirected, blocking
from tests.client.batch_fleet import outcomes
from tests.waiting import PATIENCE_S

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture
def run_in_thread(cluster, namespace):
    """Run a function with a router and the executors "a" and "b", which own "a" and "b"."""

    def run(function):
        with contextlib.ExitStack() as stack:
            operator = stack.enter_context(blocking.Operator(cluster.endpoints))
            operator.declare_shards(namespace, ["a", "b"])
            executors = {}
            for name in "ab":
                executor = blocking.Executor(
                    cluster.endpoints, namespace=namespace, name=name, address=name
                )
                executor.task(lambda shard: shard.wait_for_stop())
                executors[name] = stack.enter_context(executor)
            for name in "ab":
                operator.pin_shard(namespace, name, name, reason="test")
            for name in "ab":
                assert executors[name].receive({name: 0}, print, timeout_s=PATIENCE_S) == [name]
            router = stack.enter_context(blocking.Router(cluster.endpoints, namespace=namespace))
            function(router, executors)

    return lambda function: asyncio.to_thread(run, function)


@pytest.fixture
def lease_ttl_s():
    return PATIENCE_S


async def test_a_call_is_repeated_in_the_calling_thread(run_in_thread):
    def check(router, _executors):
        threads = []

        def send(owner):
            threads.append(threading.current_thread())
            if len(threads) < 3:
                raise Misdirected(owner.key)
            return owner.key

        assert router.call(7, send, timeout_s=PATIENCE_S) == "7"
        assert threads == [threading.current_thread()] * 3

    await run_in_thread(check)


async def test_batches_go_to_all_owners_at_once_with_the_callers_context(run_in_thread):
    def check(router, executors):
        both, trace = threading.Barrier(2), contextvars.ContextVar("trace")

        def send(address, batch):
            both.wait(PATIENCE_S)
            assert trace.get() == "set"
            return executors[address].receive(batch, lambda _shard, divisor: 1 / divisor)

        trace.set("set")
        assert all(router.lookup(name).key == name for name in "ab")
        result = router.call_many({"a": 1, "b": 0, "": 1}, send)
        assert outcomes(result) == {"a": "delivered", "b": "unknown", "": "invalid"}
        assert "ZeroDivisionError" in str(result.unknown["b"])

    await run_in_thread(check)


async def test_a_switchboard_delivers_new_keys_here_and_there(run_in_thread):
    def check(router, executors):
        handled, items = [], {key: key for key in ["a", "b", *range(10)]}

        def handle(_shard, item):
            handled.append(item)

        def there(address, batch):
            assert address == "b"
            return executors["b"].receive(batch, handle)

        result = blocking.Switchboard(executors["a"], router).call_many(items, handle, there)
        assert result.delivered == items.keys()
        assert sorted(handled, key=str) == sorted(items, key=str)

    await run_in_thread(check)


async def test_a_handler_may_begin_a_block_after_its_shard_has_finished(run_in_thread):
    def check(_router, executors):
        def handle(shard, _items):
            shard.finish()
            with shard.in_use():
                pass

        assert executors["a"].receive({"a": 0}, handle) == ["a"]

    await run_in_thread(check)


async def test_an_async_handler_does_not_count_as_delivery(run_in_thread):
    def check(_router, executors):
        (entry,) = executors["a"].receive({"a": 0}, lambda _shard, _items: asyncio.sleep(0))
        assert "not an `async def`" in entry["error"]

    await run_in_thread(check)


async def test_an_exit_in_a_batch_ends_only_that_batch(run_in_thread):
    def check(router, executors):
        switchboard = blocking.Switchboard(executors["a"], router)
        result = switchboard.call_many({"a": 0}, lambda *_: sys.exit("bad input"), None)
        assert "SystemExit" in str(result.unknown["a"])
        assert switchboard.call_many({"a": 0}, print, None).delivered == {"a"}

    await run_in_thread(check)


SENDS_AFTER_THE_MAIN_THREAD = """
import sys, threading
from shard_coordinator import blocking

def consume():
    with blocking.Router(sys.argv[2:], namespace=sys.argv[1]) as router:
        threading.main_thread().join()
        print(router.call_many({"a": 0}, lambda _address, batch: list(batch)).delivered)

threading.Thread(target=consume).start()
"""


@pytest.mark.heavy
async def test_batches_are_sent_after_the_main_thread_has_ended(run_in_thread, cluster, namespace):
    def check(_router, _executors):
        command = [sys.executable, "-c", SENDS_AFTER_THE_MAIN_THREAD, namespace, *cluster.endpoints]
        assert subprocess.check_output(command, text=True, timeout=PATIENCE_S) == "{'a'}\n"

    await run_in_thread(check)
