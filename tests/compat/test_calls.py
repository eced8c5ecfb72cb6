"""Real workers of the last release and of this one call each other, as in a rolling deploy."""

import asyncio
import contextlib
import json
import sys

import pytest

from shard_coordinator import CallRefused, Router, Stream
from tests.compat import released_call_worker
from tests.compat.released_programs import script_command
from tests.system.cluster import NodeProcesses

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

SETTINGS = "".join(
    f'[namespaces.{name}]\nkind = "open"\npolicy = {{ initial_hold_s = 0.0 }}\n'
    for name in ("old", "new")
)
EXACT = {
    "is_whole": True,
    "row": 3,
    "at": "2027-01-31T23:30:00-05:00",
    "pair": "(1, 2)",
    "has_same_id": True,
    "error": "['DeclinedError', <Why.FROZEN: 'frozen'>, Decimal('1.5')]",
}
AS_BEFORE = EXACT | {
    "at": "2027-02-01T04:30:00+00:00",
    "pair": "[1, 2]",
    "has_same_id": False,
    "error": "['DeclinedError', 'frozen', '1.5']",
}


@contextlib.contextmanager
def add_metadata(call):
    call.metadata["id"] = "r1"
    yield


async def output_of(*command):
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0
    return json.loads(output)


async def test_both_releases_call_and_are_called(tmp_path, processes, release_dir):
    commands = {
        "old": script_command(release_dir, "released_call_worker"),
        "new": [sys.executable, "-m", released_call_worker.__name__],
    }
    async with NodeProcesses(tmp_path, processes, 1, extra_settings=SETTINGS) as nodes:
        [url] = nodes.urls
        for name, command in commands.items():
            await processes.start(name, [*command, "serve", name, url])
        for caller, owner in ("old", "new"), ("new", "old"), ("new", "new"):
            seen = await output_of(*commands[caller], "call", owner, url)
            assert seen == (EXACT if caller == owner else AS_BEFORE), (caller, owner)
            if caller == "old":
                assert (tmp_path / "new.log").read_text().count("call_field_dropped") == 1
        async with Router(url, namespace="old", interceptors=[add_metadata]) as router:
            assert await router.ask("a", released_call_worker.echo, b"x") == b"x"
            with pytest.raises(CallRefused):
                await anext(router.stream("a", Stream[bytes, bytes]("echo"), b"x"))
