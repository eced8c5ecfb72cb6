"""How a node fits its connection limit to the file descriptor limit.

`RESERVED` descriptors are kept for Raft, its files on disk and forwarded requests. If the limit is
low, half of the limit is kept instead. `RawClients` opens plain TCP connections to a node.
"""

import re
import resource
from pathlib import Path

import pytest

from coordinator.runtime.fd_limits import RESERVED, max_connections, raise_limit
from tests.hostile.raw_clients import RawClients
from tests.rig.processes import Processes
from tests.system.cluster import NodeProcesses
from tests.waiting import until

CONFIGURED_CONNECTIONS = 20_000
FILES = 200
# Python arguments that run a node with a limit of FILES descriptors.
NODE_WITH_FEW_FILES = (
    "-c",
    (
        f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({FILES}, {FILES}));"
        " from coordinator.__main__ import main; main()"
    ),
)


@pytest.mark.parametrize(
    ("files", "expected_connections"),
    [
        (100_000, CONFIGURED_CONNECTIONS),
        (10_000, 10_000 - RESERVED),
        (1_024, 1_024 // 2),
        (resource.RLIM_INFINITY, CONFIGURED_CONNECTIONS),
    ],
)
def test_descriptors_are_reserved_for_the_node(
    monkeypatch: pytest.MonkeyPatch, files: int, expected_connections: int
):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (files, files))
    assert max_connections(CONFIGURED_CONNECTIONS) == expected_connections


@pytest.mark.parametrize("files", [200, 1_024, 10_000])
def test_the_warning_advises_a_file_limit_that_ends_it(monkeypatch, caplog, files):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (files, files))
    max_connections(CONFIGURED_CONNECTIONS)
    (warning,) = caplog.messages
    advised = int(re.search(r"raise the open file limit to (\d+)", warning)[1])
    monkeypatch.setattr(resource, "getrlimit", lambda _: (advised, advised))
    assert max_connections(CONFIGURED_CONNECTIONS) == CONFIGURED_CONNECTIONS
    assert caplog.messages == [warning]


@pytest.mark.parametrize(
    ("soft", "hard", "new_soft"),
    [
        (1_024, 1_000_000, CONFIGURED_CONNECTIONS + RESERVED),
        (1_024, 4_096, 4_096),
        (1_024, resource.RLIM_INFINITY, CONFIGURED_CONNECTIONS + RESERVED),
        (500_000, 500_000, None),  # high enough, so it is left alone
    ],
)
def test_the_limit_is_raised_as_far_as_it_is_needed_and_allowed(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, new_soft: int | None
):
    limits_set: list[int] = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: limits_set.append(limits[0]))
    raise_limit(CONFIGURED_CONNECTIONS)
    assert limits_set == ([] if new_soft is None else [new_soft])


@pytest.mark.heavy
async def test_connection_flood_cannot_use_reserved_descriptors(tmp_path: Path):
    async with (
        Processes(tmp_path) as processes,
        NodeProcesses(tmp_path, processes, size=1, program=NODE_WITH_FEW_FILES) as nodes,
    ):
        port = int(nodes.urls[0].rpartition(":")[2])
        with RawClients(port) as clients:
            statuses = [await status_on_new_connection(clients) for _ in range(FILES)]
            # Connections get at most half of the descriptors. Later ones serve one request.
            assert statuses.count(200) >= FILES // 4
            assert set(statuses[-10:]) - {None} == {200}
            # A write over an existing connection still commits.
            await nodes.create_namespace_with_retries("during-the-flood", timeout_s=20)
            clients.close_all()

            async def is_admitted() -> bool:
                return await status_on_new_connection(clients) == 200

            await until(is_admitted)
        # The node logged that it lowered its connection limit, and never ran out of descriptors.
        log = nodes.read_log("n1")
        assert "connections_bounded" in log
        assert "Traceback" not in log
        assert "Too many open files" not in log


async def status_on_new_connection(clients: RawClients) -> int | None:
    """Request /livez and leave the connection open. Return None if it is reset."""
    client = await clients.connect()
    request = f"GET /livez HTTP/1.1\r\nHost: 127.0.0.1:{clients.port}\r\n\r\n"
    response = await client.request(request.encode())
    return int(response.split()[1]) if response else None
