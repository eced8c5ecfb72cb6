"""`shard_coordinator.blocking`, the kit's API for code without asyncio, against a real node.

Its classes wrap the async ones and run them on an event loop in a background thread. The tests call
them from a worker thread, because the node runs on the test's own loop. Tests of forks and signals
use a subprocess.

`cluster` is one real node that the tests share, `namespace` is an empty open namespace of the
test's own, and `operator` is a client of that node. `executor.wait(seconds)` returns whether the
executor has ended within that time. `router.owner(key)` reads the local routing table, `lookup`
asks the node, and `refresh` updates the table now.
"""

import asyncio
import inspect
import subprocess
import sys
import textwrap
import threading

import pytest

import shard_coordinator
from shard_coordinator import blocking
from tests.ports import free_port
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


def public_names(kind):
    return {name for name in vars(kind) if not name.startswith("_")}


async def test_every_async_method_has_a_blocking_version():
    assert public_names(shard_coordinator.Operator) - {"connection"} <= public_names(
        blocking.Operator
    )
    for kind, facade in (
        (shard_coordinator.Operator, blocking.Operator),
        (shard_coordinator.Router, blocking.Router),
    ):
        for name, method in inspect.getmembers(kind, inspect.iscoroutinefunction):
            if not name.startswith("_"):
                assert inspect.signature(getattr(facade, name)) == inspect.signature(method)
                assert getattr(facade, name).__doc__ == method.__doc__
        assert inspect.signature(facade) == inspect.signature(kind)
    assert public_names(shard_coordinator.Router) - {"cursor"} <= public_names(blocking.Router)
    assert public_names(shard_coordinator.Executor) <= public_names(blocking.Executor)
    assert inspect.signature(blocking.Executor) == inspect.signature(shard_coordinator.Executor)


async def test_a_thread_runs_an_executor_and_routes_to_it(cluster, namespace):
    started, stopped, threads = [], [], set()

    def start(shard):
        threads.add(threading.current_thread().name)
        started.append(shard.key)

    def work():
        with (
            blocking.Operator(cluster.endpoints) as operator,
            blocking.Executor(
                cluster.endpoints,
                namespace=namespace,
                name="e1",
                address="here:1",
                on_start=start,
                on_stop=lambda shard: stopped.append(shard.key),
                leave_timeout_s=0.5,
            ) as executor,
            blocking.Router(cluster.endpoints, namespace=namespace) as router,
        ):
            router.ready(timeout_s=5)
            operator.declare_shards(namespace, ["a", "b"])
            assert router.lookup("a").address == "here:1"
            router.refresh()
            assert router.owner("a").address == "here:1"
            while len(router) < 2 or set(executor.running()) != {"a", "b"}:
                assert not executor.wait(0.01)  # False: the executor has not ended
            assert router.owner("a") == router.owners()["a"]
            assert router.owner("unknown") is None
            assert {shard.key for shard in operator.shards(namespace)} == {"a", "b"}
            assert executor.lease_state is shard_coordinator.LeaseState.CONNECTED
            with pytest.raises(shard_coordinator.NotFound):
                operator.shard(namespace, "unknown")
        return executor.name

    assert await asyncio.to_thread(work) == "e1"
    assert sorted(started) == sorted(stopped) == ["a", "b"]
    assert threading.main_thread().name not in threads


async def test_an_eviction_ends_wait_and_raises_from_the_with_block(cluster, namespace, operator):
    entered = threading.Event()

    def work():
        with blocking.Executor(
            cluster.endpoints,
            namespace=namespace,
            name="e1",
            on_start=lambda _: None,
            on_stop=lambda _: None,
        ) as executor:
            entered.set()
            assert executor.wait(10)

    working = asyncio.create_task(asyncio.to_thread(work))
    await until(entered.is_set)
    await operator.evict_executor(namespace, "e1", reason="test")
    with pytest.raises(shard_coordinator.IncarnationClosed, match="evicted"):
        await working


async def test_a_failed_join_raises_on_enter(cluster):
    def work():
        with blocking.Executor(
            cluster.endpoints,
            namespace="unknown",
            name="e1",
            on_start=lambda _: None,
            on_stop=lambda _: None,
        ):
            raise AssertionError("it has not joined")

    with pytest.raises(shard_coordinator.NotFound):
        await asyncio.to_thread(work)


async def test_a_blocking_call_from_an_async_callback_raises_instead_of_deadlocking(
    cluster, namespace
):
    failures = []

    async def start(_):
        try:
            operator.namespaces()
        except RuntimeError as error:
            failures.append(str(error))

    def work():
        with blocking.Executor(
            cluster.endpoints,
            namespace=namespace,
            name="e1",
            on_start=start,
            on_stop=lambda _: None,
            leave_timeout_s=0.5,
        ) as executor:
            operator.declare_shards(namespace, ["a"])
            while not failures:
                executor.wait(0.01)

    operator = await asyncio.to_thread(blocking.Operator, cluster.endpoints)
    await asyncio.to_thread(work)
    assert "would deadlock" in failures[0]
    await asyncio.to_thread(operator.close)


async def run_program(program, *arguments):
    """Run a program in a subprocess and return its output."""
    result = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-W", "ignore", "-c", textwrap.dedent(program), *arguments],
        capture_output=True,
        text=True,
        timeout=40,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.split("\n")


async def test_a_forked_child_needs_new_objects_and_the_parents_keep_working(cluster):
    output = await run_program(
        """
        import os, sys
        from shard_coordinator import blocking

        before = blocking.Operator([sys.argv[1]])
        before.namespaces()
        router = blocking.Router([sys.argv[1]], namespace="any")
        executor = blocking.Executor([sys.argv[1]], namespace="any", name="e",
                                     on_start=print, on_stop=print)
        # Even calls that only read local state must raise: the child's copy is never updated.
        asked = [before.namespaces, lambda: router.owner("a"), lambda: router.is_stale,
                 lambda: len(router), lambda: executor.lease_state, lambda: executor.owned("a"),
                 executor.wait]
        if os.fork() == 0:
            refused = 0
            for ask in asked:
                try:
                    ask()
                except blocking.ForkedError as error:
                    refused += 1
                    text = error
            print("child:", text, flush=True)
            print("refused:", refused == len(asked), flush=True)
            with blocking.Operator([sys.argv[1]]) as own:
                print("own:", len(own.namespaces()) > 0, flush=True)
            os._exit(0)
        os.wait()
        print("parent:", len(before.namespaces()) > 0)
        before.close()
        """,
        cluster.endpoints[0],
    )
    assert output[0].startswith("child: created in process")
    assert output[1:4] == ["refused: True", "own: True", "parent: True"]


async def test_run_until_signalled_returns_the_signal_and_the_executor_exits_cleanly(
    cluster, namespace
):
    output = await run_program(
        """
        import os, signal, sys, threading
        from shard_coordinator import blocking

        with blocking.Executor([sys.argv[1]], namespace=sys.argv[2], name="w",
                               on_start=print, on_stop=print) as executor:
            threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGTERM)).start()
            print(executor.run_until_signalled().name)
        print("left")
        """,
        cluster.endpoints[0],
        namespace,
    )
    assert output[:2] == ["SIGTERM", "left"]


async def test_ctrl_c_interrupts_a_blocking_call():
    output = await run_program(
        f"""
        import os, signal, threading, time
        from shard_coordinator import blocking

        router = blocking.Router(["http://127.0.0.1:{free_port()}"], namespace="jobs")
        threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
        began = time.monotonic()
        try:
            router.lookup("a", timeout_s=30)
        except KeyboardInterrupt:
            print("interrupted", time.monotonic() - began < 10)
        """
    )
    assert output[0] == "interrupted True"


async def test_waiting_for_a_signal_without_entering_prints_a_warning(cluster):
    lines = await run_program(
        """
        import os, signal, sys, threading
        from shard_coordinator import blocking

        sys.stderr = sys.stdout
        executor = blocking.Executor([sys.argv[1]], namespace="jobs", name="w")
        threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGTERM)).start()
        print(executor.run_until_signalled().name)
        """,
        cluster.endpoints[0],
    )
    assert "inside `with executor:`" in lines[0]
    assert lines[1] == "SIGTERM"
