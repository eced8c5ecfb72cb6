"""Runs the shell examples of the pages that have only one or two, against a single node."""

import os
import re
import shutil

import pytest

from tests.asgi.examples import write_examples
from tests.docs.pages import ROOT
from tests.docs.shell import WAIT_S, open_shell
from tests.ports import free_port, free_port_pair
from tests.rig.web_servers import wait_for_port
from tests.waiting import until

pytestmark = pytest.mark.long

NODE_URL = r"https?://(127\.0\.0\.1|n\d\.example):7[012]70"


def commands(page):
    """Return the commands in a page's bash blocks, with the test's node for the page's nodes."""
    blocks = re.findall(r"```bash\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)
    text = re.sub(NODE_URL, "$NODE", "".join(blocks).replace("\\\n", ""))
    return text.replace("'$NODE", "$NODE'").splitlines()


async def wait_for_output(shell, text):
    await until(lambda: text in "\n".join(shell.lines()), WAIT_S)


@pytest.fixture
async def shell(tmp_path):
    port = free_port_pair()
    url, folder = f"http://127.0.0.1:{port}", str(tmp_path)
    async with open_shell(
        tmp_path,
        NODE=url,
        SHARDCTL_ENDPOINTS=url,
        XDG_STATE_HOME=folder,
        TMPDIR=folder,
        PYTHONPATH=str(ROOT),
    ) as shell:
        await shell.run(f"shard-coordinator dev --port {port} &")
        await shell.run("shardctl namespace list")
        yield shell


async def test_the_api_example_creates_a_namespace_and_previews_a_drain(shell):
    create, drain, _generate_client = commands("reference/api.md")
    for command in (create, drain):
        await shell.run(f"{command} --silent --fail")
    await wait_for_output(shell, '"shard_count":16')
    await wait_for_output(shell, "drain host host-3")


@pytest.mark.parametrize(
    ("page", "namespace", "fields"),
    [
        ("balancing.md", "tenants", ['"high_mark":0.75', '"low_mark":0.65', '"warmup":true']),
        (
            "placement.md",
            "orders",
            ['"max_shards_per_executor":500', '"default_shard_memory":20', '"eu-2"', '"anywhere"'],
        ),
    ],
)
async def test_policy_examples_change_the_policy(shell, page, namespace, fields):
    await shell.run(f"shardctl namespace create {namespace}")
    for command in commands(page):
        if not command.startswith("kubectl"):  # tests/system/test_kubernetes.py runs those
            await shell.run(command)
    await shell.run(f"curl --silent $NODE/v1/namespaces/{namespace}; echo")
    assert [field for field in fields if field not in shell.lines()[-2]] == []


async def test_the_first_commands_of_the_runbook_show_the_cluster_and_its_events(shell):
    await shell.run("shardctl namespace create orders")
    export, check, status, watch = commands("runbook.md")[:4]
    await shell.run(export)
    await shell.run(f"{check}\n(( $? <= 1 ))")  # a development node is worth a warning
    await shell.run(status)
    await shell.run(f"{{ {watch}\n}} &")
    await shell.run("shardctl executor drain --host web7 --reason 'new disk'")
    await until(lambda: any("drain_started" in line for line in shell.lines()), WAIT_S)


@pytest.mark.skipif(not shutil.which("node"), reason="needs Node.js (the node command)")
async def test_the_protocol_example_runs_the_javascript_executor_and_router(shell):
    create, start, route, stop = commands("protocol.md")[:4]
    await shell.run(f"{create}\ncd {ROOT}\n{start}")
    await shell.run(route)
    await wait_for_output(shell, '{"key":"3","status":200')
    await shell.run(stop)


async def test_the_routing_guide_starts_a_server_that_names_itself(shell, tmp_path):
    source = "from tests.asgi.routed_app import create_app\napp = create_app()\n"
    (tmp_path / "app.py").write_text(source)
    export, start = commands("web/web-deployment.md")[-2:]
    port = free_port()
    await shell.run(f"shardctl namespace create rooms\n{export}")
    await shell.run(f"{start} --host 127.0.0.1 --port {port} &")  # the last values count
    await wait_for_port(port)
    await shell.run(f"curl --silent --retry 10 --include -X POST 127.0.0.1:{port}/k/lobby; echo")
    assert "x-shard-owner: web1-0" in shell.lines()
    await shell.run("shardctl executor list -n rooms -o name", ["web1-0"])


@pytest.mark.usefixtures("shard_node")
async def test_the_recipes_command_starts_three_workers(tmp_path):
    write_examples("docs/web/web.md", tmp_path)
    (tmp_path / "app.py").rename(tmp_path / "service.py")
    (start,) = commands("web/recipes.md")
    variables = {"SHARDCTL_LOCAL_DIR": os.environ["SHARDCTL_LOCAL_DIR"], "TMPDIR": str(tmp_path)}
    async with open_shell(tmp_path, **variables) as shell:
        await shell.run(f"{start} --port {free_port()} &")
        await until(lambda: "".join(shell.lines()).count("startup complete") == 3, WAIT_S)
