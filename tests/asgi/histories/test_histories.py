"""Clients are told nothing wrong through kills, freezes, moves, locks and cut connections."""

import pytest

from tests.asgi import store_databases
from tests.asgi.histories.app import JOB_KEYS
from tests.asgi.histories.check import find_anomalies
from tests.asgi.histories.runs import ROUNDS, Run
from tests.client.fencing.databases import marks_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(600 * ROUNDS)]

postgresql, database = store_databases.postgresql, store_databases.database


@pytest.mark.parametrize(
    ("kind", "shard_count"),
    [("sqlite", 0), pytest.param("postgresql", 8, marks=marks_for("postgresql"))],
)
async def test_a_random_history_has_no_anomaly(servers, dev_node, http, database, shard_count):
    run = Run(servers, dev_node, http, database, shard_count=shard_count)
    async with run.under_load():
        await run.cause_faults()
    print(run.summary())  # noqa: T201
    assert find_anomalies(run.calls, rows := run.rows())[:5] == []
    assert shard_count or rows.keys() >= set(JOB_KEYS)
    assert run.proxy is None or run.proxy.count
