"""What the Flask and Django programs share. Each check is a function that fails an assertion."""

import contextlib
import queue
import threading
import uuid

from shard_coordinator import blocking

KEYS = ["a", "b", "c"]
TIMEOUT_S = 60


def new_executor(keys=KEYS, **options):
    return blocking.Executor(namespace=f"n{uuid.uuid4().hex}", keys=keys, **options)


def new_barrier():
    """Return a function that waits until all tenants have called it."""
    return threading.Barrier(len(KEYS), timeout=TIMEOUT_S).wait


def take(results, count):
    return [results.get(timeout=TIMEOUT_S) for _ in range(count)]


@contextlib.contextmanager
def running(kind, start, stop=str, keys=KEYS, **options):
    """Call `start(key)` and `stop(key)` in this kind of plain function. Yield the first results."""
    results = queue.SimpleQueue()

    def begin(shard):
        results.put((shard.key, start(shard.key)))

    def task(shard):
        begin(shard)
        shard.wait_for_stop(TIMEOUT_S)

    def generator(shard):
        begin(shard)
        yield
        stop(shard.key)

    if kind == "callbacks":
        options |= {"on_start": begin, "on_stop": lambda shard: stop(shard.key)}
    executor = new_executor(keys, **options)
    if kind == "job":
        executor.job(every=10**7)(begin)
    elif kind == "task":
        executor.task(task)
    elif kind == "generator":
        executor.shard(generator)
    with executor:
        yield dict(take(results, len(keys)))


def run_async_job(function, keys=KEYS, **options):
    executor, results = new_executor(keys, **options), queue.SimpleQueue()

    @executor.job(every=10**7)
    async def job(shard):
        results.put((shard.key, await function(shard.key)))

    with executor:
        return dict(take(results, len(keys)))


@contextlib.contextmanager
def switchboard():
    """Yield one whose process owns every key."""
    namespace = f"n{uuid.uuid4().hex}"
    executor = blocking.Executor(namespace=namespace, address="a", on_start=str, on_stop=str)
    with executor, blocking.Router(namespace=namespace) as router:
        yield blocking.Switchboard(executor, router)


def deliver(board, keys, handle):
    """Call `handle(key)` for each key, in batches of one."""
    items, options = dict.fromkeys(keys), {"batch_size": 1, "timeout_s": TIMEOUT_S}
    result = board.call_many(items, lambda shard, _: handle(shard.key), None, **options)
    assert result.delivered == set(keys), result
