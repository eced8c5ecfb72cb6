"""Strict mypy checks of user code against the public API."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT

HERE = Path(__file__).parent

# By description, a line of user code that mypy must reject.
WRONG_LINES = {
    "an epoch is not a string": "shard.epoch.upper()",
    "an owner may be missing": "router.owner('orders').address",
    "a misspelt option": "Executor([], namespace='n', name='e', on_begin=print)",
    "a float is not a key": "router.owner(7.5)",
    "a blocking option typo": "blocking.Executor([], namespace='n', name='e', on_begin=print)",
    "a router without a namespace": "blocking.Router([])",
    "an unknown filter": "blocking.Operator([]).shards('n', by='load')",
    "a request of another type": "blocking.Router(namespace='n').ask('k', size, 5)",
    "requests of another type": "blocking.Router(namespace='n').ask_many({'k': 5}, size)",
    "a handler of another request": "Executor(namespace='n').serve(size)(of_bytes)",
    "a handler with another response": "Executor(namespace='n').serve(size)(to_text)",
    "a stream in `ask`": "blocking.Router(namespace='n').ask('k', sizes, 'text')",
    "a method in `stream`": "router.stream('k', size, 'text')",
    "a stream's request of another type": "router.stream('k', sizes, 5)",
    "a stream's handler that returns": "Executor(namespace='n').serve(sizes)(to_text)",
}


# Without the cache from `make types`, mypy takes half a minute to read the dependencies.
pytestmark = pytest.mark.slow


def run_mypy(*files):
    """Run mypy on the files, ignoring errors in the modules that they import."""
    return subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", *files],
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=170,
        check=False,
    )


def test_user_code_is_strictly_typed():
    result = run_mypy(HERE / "user_code.py", HERE.parent / "testing" / "user_tests.py")
    assert result.returncode == 0, result.stdout


def test_type_errors_are_reported(tmp_path):
    head = [
        "from shard_coordinator import Executor, Method, Router, Shard, Stream, blocking",
        "sizes = Stream[str, int]('sizes')",
        "size = Method[str, int]('size')",
        "async def of_bytes(shard: Shard, request: bytes) -> int: return 0",
        "async def to_text(shard: Shard, request: str) -> str: return ''",
        "def f(router: Router, shard: Shard) -> None:",
    ]
    wrong = tmp_path / "wrong.py"
    wrong.write_text("\n".join([*head, *(f"    {line}" for line in WRONG_LINES.values()), ""]))
    output = run_mypy(wrong).stdout.splitlines()
    error_lines = {int(line.split(":")[1]) for line in output if ": error:" in line}
    # Every wrong line has an error, and no other line does.
    first_wrong_line = len(head) + 1
    assert error_lines == set(range(first_wrong_line, first_wrong_line + len(WRONG_LINES))), output
