"""`shardctl` behind a real nginx that replaces the node's 404 with its own page.

`tests/client/network/test_proxies.py` has the cases that need a fault at an exact time.
"""

import asyncio
import os
import shutil
import socket

import pytest

from tests.client.cli.running import shardctl_at, shardctl_process
from tests.client.cluster import session_loop_fixture
from tests.ports import free_port
from tests.waiting import until

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin") or ""

pytestmark = [
    pytest.mark.long,
    pytest.mark.asyncio(loop_scope="session"),
    pytest.mark.skipif(not NGINX, reason="nginx is not installed"),
]

SETTINGS = """
daemon off; master_process off; pid pid; events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server {{
        listen 127.0.0.1:{port};
        client_max_body_size 8k;
        proxy_intercept_errors on;
        error_page 404 /404.html;
        location = /404.html {{ return 404 "<h1>Not here</h1>"; }}
        location / {{
            proxy_pass {node};
            proxy_hide_header X-Leader;
            proxy_hide_header X-Members;
        }}
    }}
}}
"""


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@session_loop_fixture()
async def nginx(cluster, tmp_path):
    """The proxy's URL."""
    port = free_port()
    (tmp_path / "nginx.conf").write_text(SETTINGS.format(port=port, node=cluster.endpoints[0]))
    arguments = ["-e", "stderr", "-p", tmp_path, "-c", "nginx.conf"]
    process = await asyncio.create_subprocess_exec(NGINX, *arguments)
    try:
        await until(lambda: is_listening(port))
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()


@pytest.fixture
def proxied(nginx, namespace):
    """Like the `shardctl` fixture, but through the proxy."""
    return lambda line: shardctl_at(nginx, f"-n {namespace} {line}")


async def test_a_restore_creates_a_lost_namespace(proxied, operator, namespace, tmp_path):
    await proxied("shard declare k")
    await operator.save_backup(tmp_path / "backup")
    await operator.delete_namespace(namespace)
    result = await proxied(f"backup restore {tmp_path}/backup --only {namespace} --yes")
    assert result.status == 0, result.err
    assert [view.key async for view in operator.shards(namespace)] == ["k"]


async def test_a_replacing_restore_undoes_the_actions_on_an_executor_that_has_left(
    proxied, operator, namespace, new_executor, tmp_path
):
    await operator.save_backup(tmp_path / "backup")
    async with new_executor("e"):
        await operator.cordon_executor(namespace, "e", reason="test")
        await operator.drain_executor(namespace, "e", reason="test", force=True)
    restore = f"backup restore {tmp_path}/backup --only {namespace} --replace --yes"
    result = await proxied(restore)
    assert result.status == 0, result.err
    assert "uncordon" in result.err + result.out
    result = await proxied(f"{restore} --dry-run")
    assert "uncordon" not in result.err + result.out


async def test_a_wait_for_a_deletion_ends(proxied, new_executor):
    async with new_executor("e", keys=["k"]) as executor:
        await until(lambda: executor.owned("k"))
        result = await proxied("shard delete k --yes --wait --timeout 60s")
    assert result.status == 0, result.err


@pytest.mark.parametrize(
    ("line", "status"),
    [("shard show unknown", 5), ("executor show unknown", 5), ("drain wait d-9 --timeout 1s", 6)],
)
async def test_other_commands_name_the_error_pages(proxied, line, status):
    result = await proxied(f"--request-timeout 2s {line}")
    assert result.status == status
    assert "its own error pages" in result.err


async def test_a_watch_names_the_error_pages(nginx):
    line = "--request-timeout 2s -n unknown executor list --watch"
    async with shardctl_process(nginx, line) as process:
        while b"its own error pages" not in (text := await process.stderr.readline()):
            assert text


async def test_following_the_events_of_a_missing_namespace_fails(nginx):
    async with shardctl_process(nginx, "--request-timeout 2s -n unknown events watch") as process:
        assert await process.wait() == 3


async def test_a_large_request_names_the_body_limit(proxied, tmp_path):
    (tmp_path / "keys.csv").write_text("key\n" + "".join(f"{n:0100}\n" for n in range(200)))
    result = await proxied(f"--request-timeout 2s shard import {tmp_path}/keys.csv")
    assert result.status == 5
    assert "limit for request bodies" in result.err
