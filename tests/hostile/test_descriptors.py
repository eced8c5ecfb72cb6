"""How a node fits its connection limit to the file descriptor limit.

`RESERVED` descriptors are kept for Raft, the journal and forwarded requests, or half of them if the
limit is low. The unit tests configure 20,000 connections.
"""

import resource
from pathlib import Path

import pytest

from coordinator.runtime.fd_limits import RESERVED, max_connections, raise_limit
from tests.hostile.callers import RawClient, raw_clients
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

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
        (100_000, 20_000),
        (10_000, 10_000 - RESERVED),
        (1_024, 512),
        (resource.RLIM_INFINITY, 20_000),
    ],
)
def test_descriptors_are_reserved_for_the_node(
    monkeypatch: pytest.MonkeyPatch, files: int, expected_connections: int
):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (files, files))
    assert max_connections(20_000) == expected_connections


@pytest.mark.parametrize(
    ("soft", "hard", "new_soft"),
    [
        (1_024, 1_000_000, 20_000 + RESERVED),
        (1_024, 4_096, 4_096),
        (1_024, resource.RLIM_INFINITY, 20_000 + RESERVED),
        (500_000, 500_000, None),  # high enough, so it is left alone
    ],
)
def test_the_limit_is_raised_as_far_as_it_is_needed_and_allowed(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, new_soft: int | None
):
    limits_set: list[int] = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: limits_set.append(limits[0]))
    raise_limit(20_000)
    assert limits_set == ([] if new_soft is None else [new_soft])


async def test_connection_flood_cannot_use_reserved_descriptors(tmp_path: Path):
    async with Processes(tmp_path) as processes, raw_clients() as callers:
        nodes = Nodes(tmp_path, processes, size=1, program=NODE_WITH_FEW_FILES)
        try:
            await nodes.start_all()
            port = int(nodes.urls[0].rpartition(":")[2])
            get = f"GET /livez HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n".encode()
            statuses = []
            for _ in range(FILES):
                callers.append(caller := await RawClient.connect(port))
                # The NNN of "HTTP/1.1 NNN"; empty after a reset.
                statuses.append((await caller.request(get))[9:12])
            # Connections get half of the descriptors. Later ones are rejected with 503 or reset.
            assert statuses.count(b"200") >= FILES // 4
            assert set(statuses[-10:]) - {b""} == {b"503"}
            # A write over an existing connection still commits, within 20 s.
            assert await nodes.create_namespace_with_retries("afterwards") < 20
            for caller in callers:
                caller.close()

            async def is_admitted() -> bool:
                callers.append(caller := await RawClient.connect(port))
                return b" 200 " in await caller.request(get)

            await until(is_admitted)
        finally:
            await nodes.close_connections()
        log = (tmp_path / "n1.log").read_text()
        # The node logged that it lowered its connection limit, and never ran out of descriptors.
        assert "connections_bounded" in log
        assert "Traceback" not in log
        assert "Too many open files" not in log
