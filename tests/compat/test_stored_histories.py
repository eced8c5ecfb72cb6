"""A rolling deploy from the last release loses nothing, in a random history with faults."""

import asyncio
import time
from pathlib import Path

import pytest

from tests.asgi import conftest as asgi
from tests.asgi import store_databases
from tests.asgi.histories.check import find_anomalies
from tests.asgi.histories.runs import ROUNDS, Run
from tests.client.fencing.databases import run_on_databases

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900 * ROUNDS)]

servers, dev_node, http = asgi.servers, asgi.dev_node, asgi.http
postgresql, database = store_databases.postgresql, store_databases.database


def is_promised(anomaly):
    """Whether the release, too, promises that this does not happen."""
    is_deleted_by_others = anomaly.call.key.startswith("team-erased")
    is_success = anomaly.call.kind != "append_and_refuse"
    return anomaly.name == "lost update" and is_success and not is_deleted_by_others


@run_on_databases("sqlite", "postgresql")
async def test_a_rolling_deploy_loses_nothing(servers, dev_node, http, database, release_dir):
    run = Run(servers, dev_node, http, database, shard_count=8)
    async with run.under_load(release_dir):
        released = list(run.workers)
        async with http.get(f"{servers.urls[released[0]]}/kit") as response:
            assert Path(await response.json()).is_relative_to(release_dir)
        for name, fault in zip(released, (run.lock, run.freeze, run.lock), strict=True):
            await run.move(name)
            await asyncio.gather(fault(), *([run.cut()] if run.proxy else []))
            await run.wait_for_answers()
            deployed_at = time.monotonic()
        await run.kill_during_lock()
        await run.wait_for_answers()
    print(run.summary())  # noqa: T201
    later = {call.element for call in run.calls if call.began_at > deployed_at}
    anomalies = find_anomalies(run.calls, run.rows())
    assert [one for one in anomalies if is_promised(one) or one.element in later][:5] == []
