"""Follows docs/tutorial.md and the queue consumer of docs/workers/frameworks.md, on free ports."""

import re

import pytest

from tests.asgi.examples import write_examples
from tests.client.fencing.servers import redis_server
from tests.docs.pages import ROOT
from tests.docs.shell import WAIT_S, open_shell, transcripts, write_node_configs
from tests.ports import free_port_pair
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

QUEUE_GUIDE = (ROOT / "docs/workers/frameworks.md").read_text()
SLOW_WORK = "\n    await asyncio.sleep(0 if os.path.exists('fast') else 0.5)"


async def test_the_tutorial_prints_what_it_shows(tmp_path):
    on_free_ports = write_node_configs(tmp_path)
    folder = tmp_path / "tutorial"
    folder.mkdir()
    write_examples("docs/tutorial.md", folder)
    # Python writes whole lines to a terminal, but buffers what it writes to a file.
    executor = folder / "executor.py"
    executor.write_text(
        f"import sys; sys.stdout.reconfigure(line_buffering=True)\n{executor.read_text()}"
    )
    page = on_free_ports((ROOT / "docs/tutorial.md").read_text())
    page = page[: page.index("## Balance by CPU use")]  # tests/test_readme.py runs the rest
    async with open_shell(folder) as shell:
        for command, output in transcripts(page):
            await shell.run(command, output)
        lines = shell.lines()
    assert "Traceback" not in "".join(lines)
    # The drain stopped the shard before its next owner started it.
    assert lines.index("a stops initech") < lines.index("b starts initech")
    # The killed executor never stopped this shard, and the killed leader did not restart it.
    assert [line for line in lines if re.fullmatch(r"\w \w+ globex", line)] == [
        "b starts globex",
        "a starts globex",
        "a stops globex",
    ]


@pytest.fixture
async def queue_shell(tmp_path):
    """A shell with the guide's programs and namespace, a development node and Redis."""
    write_examples("docs/workers/frameworks.md", tmp_path)
    port = free_port_pair()
    with redis_server() as redis_port:
        async with open_shell(
            tmp_path,
            SHARDCTL_ENDPOINTS=f"127.0.0.1:{port}",
            REDIS_URL=f"redis://127.0.0.1:{redis_port}",
            XDG_STATE_HOME=str(tmp_path),
        ) as shell:
            await shell.run(f"shard-coordinator dev --port {port} &")
            await shell.run("shardctl namespace list")
            await shell.run(re.search(r"```bash\n(.*?)\n```", QUEUE_GUIDE)[1])
            yield shell


def shipments(shell):
    """The item and customer of each message that a consumer has handled, in order."""
    return re.findall(r"ships (\w+) to (\w+)", "\n".join(shell.lines()))


async def test_the_queue_guide_hands_partitions_over(queue_shell):
    for command, output in transcripts(QUEUE_GUIDE):
        await queue_shell.run(command, output)
    assert len(shipments(queue_shell)) == 4  # none was repeated


async def test_the_queue_consumer_keeps_the_order_through_a_drain_and_a_crash(
    queue_shell, tmp_path
):
    shell, customers = queue_shell, [str(number) for number in range(600)]
    consumer = tmp_path / "consumer.py"
    # Slow work makes the drain and the crash happen in the middle of messages.
    consumer.write_text(consumer.read_text().replace("# your work goes here", SLOW_WORK))
    for item in ("first", "second"):
        await shell.run(f"python producer.py {item} {' '.join(customers)}")
    await shell.run("python consumer.py a & python consumer.py b & B=$!")
    await shell.run("shardctl executor list -n orders -o name", ["a", "b"])
    # This lease outlasts the test, so only the lock file can end it after the crash.
    await shell.run("shardctl namespace update orders --set lease_ttl_s=600")
    await until(lambda: shipments(shell), WAIT_S)
    drain, undrain = re.findall(r"`(shardctl -n orders executor .*?)`", QUEUE_GUIDE)
    await shell.run(drain)
    before_crash = shipments(shell)
    assert len(set(before_crash)) == len(before_crash) < 2 * len(customers)

    await shell.run("kill -9 $B; wait $B; touch fast; python consumer.py b &")
    await until(lambda: len(set(shipments(shell))) == 2 * len(customers), WAIT_S)
    handled = shipments(shell)
    assert len(handled) <= 2 * len(customers) + 8  # at most one repeat per partition
    assert all(handled.index(("first", c)) < handled.index(("second", c)) for c in customers)
    assert "Traceback" not in "".join(shell.lines())
    await shell.run(undrain)
    await shell.run("shardctl executor list -n orders --status active -o name", ["a", "b"])
