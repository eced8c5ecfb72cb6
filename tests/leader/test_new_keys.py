"""A first lookup needs one log entry, once every node reads the format for that."""

import logging

import pytest

from coordinator.api.app import APP_CONTEXT
from coordinator.consensus import ConsensusNode
from coordinator.core.commands import AssignShards, DeclareShards
from coordinator.core.model.formats import PLACED_FORMAT
from tests.api.client import api_client, namespace_name, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.waiting import until


@pytest.mark.parametrize(
    ("readable", "expected"),
    [(PLACED_FORMAT, [DeclareShards]), (PLACED_FORMAT - 1, [DeclareShards, AssignShards])],
)
async def test_a_lookup_creates_and_assigns_its_shard(monkeypatch, caplog, readable, expected):
    caplog.set_level(logging.INFO, "coordinator.leader")
    monkeypatch.setattr(ConsensusNode, "format_for_all", readable)
    async with running_nodes(*cluster_settings()) as (node,), api_client(node) as api:
        await wait_until_ready(api)
        path = await api.create_namespace()
        await api.join(path, "e1")
        await api.look_up_owner(path, "first")
        store, entries = node.app[APP_CONTEXT].store, []
        execute, keys = store.execute, iter(range(1_000))

        def record(command):
            if isinstance(command, DeclareShards | AssignShards):
                entries.append(type(command))
            return execute(command)

        monkeypatch.setattr(store, "execute", record)

        async def looks_up_as_expected():
            """A lookup that arrives just before a regular turn needs two entries."""
            entries.clear()
            caplog.clear()
            response = await api.get(f"{path}/shards/{next(keys)}/owner")
            assert (response.status, response.body["executor"]) == (200, "e1")
            return entries == expected

        await until(looks_up_as_expected)
        line = f"decided command=AssignShards namespace={namespace_name(path)} count=1"
        await until(lambda: line in caplog.messages)
        assert store.state.format == readable
