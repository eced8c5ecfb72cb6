"""A program loads the kit's code for a framework, the web or a store only if it uses them."""

import asyncio
import sys

import pytest

pytestmark = pytest.mark.asyncio(loop_scope="session")

OPTIONAL = ("asgi", "stored", "_support.frameworks.django", "_support.frameworks.flask")

PROGRAM = """
import asyncio, sys
from shard_coordinator import Executor

async def main(endpoint, namespace):
    executor = Executor([endpoint], namespace=namespace, keys=lambda: ["a"])
    loop, has_begun = asyncio.get_running_loop(), asyncio.Event()

    @executor.task
    def run(shard):
        {first_statement}
        loop.call_soon_threadsafe(has_begun.set)
        shard.wait_for_stop()

    async with executor:
        await has_begun.wait()

asyncio.run(main(*sys.argv[1:]))
print(*sys.modules)
"""


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("first_statement", "expected"),
    [
        ("pass", []),
        ("import django", ["_support.frameworks.django"]),
        ("import asgiref.local", ["_support.frameworks.django"]),
        ("import flask", ["_support.frameworks.flask"]),
    ],
)
async def test_a_task_loads_only_the_support_for_what_it_imports(
    cluster, namespace, first_statement, expected
):
    program = PROGRAM.format(first_statement=first_statement)
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        program,
        cluster.endpoints[0],
        namespace,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        loaded = (await process.communicate())[0].decode().split()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0
    assert [name for name in OPTIONAL if f"shard_coordinator.{name}" in loaded] == expected
