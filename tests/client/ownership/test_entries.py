"""The kit has one way into a request's handler, and one answer to "which work is this?".

Each earlier way had lacked a promise that the others kept. A new one must use `Request`.
"""

import ast
import functools
from pathlib import Path

import pytest

import shard_coordinator
from shard_coordinator.ownership.activity import Activity

pytestmark = pytest.mark.heavy

KIT = Path(shard_coordinator.__file__).parent


@functools.cache
def nodes():
    return [
        (path.relative_to(KIT).as_posix(), node)
        for path in KIT.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call | ast.Attribute)
    ]


def callers_of(name):
    """Return the files that call this name, or an attribute whose path ends with it."""
    calls = ((path, node.func) for path, node in nodes() if isinstance(node, ast.Call))
    last = name.rpartition(".")[2]
    return {
        path
        for path, function in calls
        if getattr(function, "attr", getattr(function, "id", "")) == last
        and f".{ast.unparse(function)}".replace("._", ".").endswith(f".{name}")
    }


def test_only_a_shard_and_a_request_open_a_block():
    # A transaction has a class of the same name, and `Request` has a subclass.
    of_transactions = {"stored/transactions/transaction.py", "stored/once/changes.py"}
    assert callers_of("Block") == {"ownership/shard.py", *of_transactions}


def test_only_the_known_ways_run_code_as_work():
    callers = callers_of("Work") - {"executor/shards/work.py"}  # it makes a message of that name
    assert callers == {"ownership/shard.py", "asgi/serving/open_requests.py"}
    assert callers_of("JobWork") == {"executor/jobs/attempts.py"}
    assert callers_of("running_work.set") == {"ownership/work.py", "executor/runs/scope.py"}


def test_no_handler_is_counted_by_hand():
    assert callers_of("activity.begin") == {
        "ownership/work.py",
        "executor/jobs/dispatcher.py",  # a job is work before its task has begun
        # These run no code of the program.
        "asgi/admission/slots.py",
        "asgi/sockets/message_hold.py",
        "command/ending.py",
        "executor/runs/self_stopping.py",
        "executor/runs/state.py",
        "stored/late_saves.py",
    }


def test_only_refusal_makes_the_error_that_running_work_can_get():
    """An unmarked `Misdirected` from a handler would be repeated even after a step."""
    parts = ("ownership/", "stored/", "executor/states.py", "switchboard.py", "blocking.py")
    makers = {path for path in callers_of("Misdirected") if path.startswith(parts)}
    assert makers == {"ownership/work.py"}


def test_one_function_decides_whether_a_stop_is_clean():
    assert callers_of("stop_record.why_unclean") == {"executor/shards/shard_run.py"}


def test_activity_does_not_grow_back():
    """Give a new fact to a record with methods, as in `ownership/block_record.py`."""
    writers = {
        path
        for path, node in nodes()
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value).endswith("activity")
    }
    assert len(Activity.__slots__) <= 27
    assert len(writers) <= 10, writers
