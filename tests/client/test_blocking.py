"""`shard_coordinator.blocking`, the kit's API for code without asyncio, against a real node.

Its classes wrap the async ones and run them on an event loop in a background thread. The tests call
them from a worker thread, because the node runs on the test's own loop. Tests of forks and signals
use a subprocess.

`cluster` is one real node that the tests share, `namespace` is an empty open namespace of the
test's own, and `operator` is a client of that node. `executor.wait(seconds)` returns whether the
executor has ended within that time.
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
from tests.client.transports import url_without_server
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


def defaults(method):
    return [(one.name, one.default) for one in inspect.signature(method).parameters.values()]


def public_names(cls):
    return {name for name in vars(cls) if not name.startswith("_")}


@pytest.mark.parametrize(
    ("class_name", "async_only_names"),
    [("Operator", {"connection"}), ("Router", {"cursor"}), ("Executor", set())],
)
async def test_a_blocking_class_has_the_arguments_and_members_of_the_async_one(
    class_name, async_only_names
):
    async_class = getattr(shard_coordinator, class_name)
    blocking_class = getattr(blocking, class_name)
    assert inspect.signature(blocking_class) == inspect.signature(async_class)
    assert public_names(async_class) - async_only_names <= public_names(blocking_class)


@pytest.mark.parametrize("class_name", ["Operator", "Router"])
async def test_blocking_methods_have_the_signatures_and_docstrings_of_the_async_ones(class_name):
    async_class = getattr(shard_coordinator, class_name)
    for name, async_method in inspect.getmembers(async_class, inspect.iscoroutinefunction):
        if name.startswith("_"):
            continue
        blocking_method = getattr(getattr(blocking, class_name), name)
        if name in {"call", "call_many"}:  # their function is not async
            assert defaults(blocking_method) == defaults(async_method)
        else:  # as text, because each generic method has type variables of its own
            assert str(inspect.signature(blocking_method)) == str(inspect.signature(async_method))
            assert blocking_method.__doc__ == async_method.__doc__


async def test_a_task_and_a_request_share_a_state_that_is_saved_last(cluster, namespace):
    saved, has_begun = [], threading.Event()

    def load(_shard):
        items = []
        yield items
        saved.extend(items)

    def work():
        executor = blocking.Executor(cluster.endpoints, namespace=namespace, keys=["a"], state=load)

        @executor.task
        def run(shard, state):
            has_begun.set()
            shard.wait_for_stop()
            state.append("task")

        with executor:
            while not (has_begun.is_set() and (shard := executor.owned("a"))):
                assert not executor.wait(0.01)
            with shard.in_use():
                executor.state(shard).append("request")

    await asyncio.to_thread(work)
    assert saved == ["request", "task"]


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
            raise AssertionError("the block must not run")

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
        ) as executor:
            operator.declare_shards(namespace, ["a"])
            while not failures:
                executor.wait(0.01)

    operator = await asyncio.to_thread(blocking.Operator, cluster.endpoints)
    await asyncio.to_thread(work)
    assert "would deadlock" in failures[0]
    await asyncio.to_thread(operator.close)


async def run_program(program, *arguments):
    """Run a program in a subprocess and return its lines of output."""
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

        operator = blocking.Operator([sys.argv[1]])
        operator.namespaces()
        router = blocking.Router([sys.argv[1]], namespace="forks")
        executor = blocking.Executor([sys.argv[1]], namespace="forks", name="e",
                                     on_start=print, on_stop=print)
        board = blocking.Switchboard(executor, router)
        operator.create_namespace("forks", kind="open")
        router.__enter__(), executor.__enter__()
        # Even calls that only read local state must raise: the child's copy is never updated.
        calls = [operator.namespaces, lambda: router.owner("a"), lambda: router.is_stale,
                 lambda: len(router), lambda: executor.lease_state, lambda: executor.owned("a"),
                 executor.wait, executor.__enter__, executor.run_until_signalled,
                 lambda: board.find("a")]
        if os.fork() == 0:
            refused = 0
            for call in calls:
                try:
                    call()
                except blocking.ForkedError as error:
                    refused += 1
                    text = error
            print("child:", text, flush=True)
            print("refused:", refused == len(calls), flush=True)
            with blocking.Operator([sys.argv[1]]) as own:
                print("own:", len(own.namespaces()) > 0, flush=True)
            os._exit(0)
        os.wait()
        print("parent:", len(operator.namespaces()) > 0)
        operator.close()
        """,
        cluster.endpoints[0],
    )
    assert output[0].startswith("child: created in process")
    assert output[1:4] == ["refused: True", "own: True", "parent: True"]


@pytest.mark.heavy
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


@pytest.mark.heavy
async def test_ctrl_c_interrupts_a_blocking_call():
    output = await run_program(
        """
        import os, signal, sys, threading, time
        from shard_coordinator import blocking

        router = blocking.Router([sys.argv[1]], namespace="jobs")
        threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
        began = time.monotonic()
        try:
            router.lookup("a", timeout_s=30)
        except KeyboardInterrupt:
            print("interrupted", time.monotonic() - began < 10)
        """,
        url_without_server(),
    )
    assert output[0] == "interrupted True"


@pytest.mark.heavy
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
