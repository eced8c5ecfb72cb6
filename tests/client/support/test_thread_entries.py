"""User code enters a new thread only through `CallbackThread`.

That class survives `SystemExit`, works after the main thread has ended, and closes Django's
connections. Any other thread or pool in the kit must be listed here, with what it runs instead.
"""

import ast
from pathlib import Path

import pytest

import shard_coordinator

KIT = Path(shard_coordinator.__file__).parent
STARTERS = {"Thread", "Timer", "ThreadPool", "ThreadPoolExecutor", "to_thread", "run_in_executor"}

WITHOUT_USER_CODE = {
    "_support/frameworks/django/connections.py": "replaces asgiref's own pool after a fork",
    "_support/frameworks/flask/lent_globals.py": "tries a SQLite connection from another thread",
    "_support/log_writer.py": "writes the log",
    "_support/thread_gate.py": "refills the gate",
    "admin/operator.py": "reads and writes backups",
    "blocking.py": "the event loop",
    "command/listing.py": "parses a command's output",
    "command/prefixed_output.py": "copies a command's output",
    "executor/crashes/task_lock.py": "looks for child processes",
    "executor/health/server.py": "serves the probes",
    "executor/session/loop_watchdog.py": "watches the event loop",
    "network/host_names.py": "resolves names",
    "network/local/local_node.py": "waits for the local node",
    "routing/router.py": "reads and writes the table's file",
    "stored/database/primary.py": "connects to a database",
}
WITH_CALLBACK_THREADS = {
    "_support/user_code/callbacks.py": "`run_callback`, for one call",
    "_support/user_code/reused_threads.py": "`ReusedThreads`, for many calls",
    "executor/jobs/attempts.py": "the teardown of an async run's Flask context",
    "executor/runs/tasks.py": "a plain task, which has its thread for life",
    "executor/runs/threads.py": "a plain generator, whose halves need one thread",
    "stored/database/pool.py": "the statements of a `SqlStore`",
}


def files_that_call(names):
    def calls_one(path):
        calls = (n.func for n in ast.walk(ast.parse(path.read_text())) if isinstance(n, ast.Call))
        return any(getattr(one, "attr", getattr(one, "id", "")) in names for one in calls)

    paths = (path for path in KIT.rglob("*.py") if "examples" not in path.relative_to(KIT).parts)
    candidates = (path for path in paths if any(name in path.read_text() for name in names))
    return {path.relative_to(KIT).as_posix() for path in candidates if calls_one(path)}


@pytest.mark.heavy
def test_no_other_thread_or_pool_is_started():
    assert files_that_call(STARTERS) == {*WITHOUT_USER_CODE, "_support/user_code/callbacks.py"}


def test_the_kit_has_no_pool_of_its_own():
    pools = {"ThreadPool", "ThreadPoolExecutor"}
    assert files_that_call(pools) == {"_support/frameworks/django/connections.py"}


def test_callback_threads_are_created_in_few_places():
    assert files_that_call({"CallbackThread"}) == set(WITH_CALLBACK_THREADS)
