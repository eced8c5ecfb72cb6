"""The Sentry recipe of docs/workers/jobs.md, with the real SDK and a local transport."""

import asyncio
import re
from functools import partial

import pytest

from shard_coordinator import Executor
from tests.docs.pages import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]


@pytest.fixture
def events(monkeypatch):
    sentry_sdk = pytest.importorskip("sentry_sdk", reason="run `make test-recipes`")
    captured = []

    class Transport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            captured.extend(filter(None, [envelope.get_event()]))

    monkeypatch.setenv("SENTRY_DSN", "http://key@127.0.0.1/1")
    # Those integrations would patch the libraries of other tests.
    init = partial(sentry_sdk.init, transport=Transport, auto_enabling_integrations=False)
    monkeypatch.setattr(sentry_sdk, "init", init)
    recipe = re.search(
        r"```python sentry\n(.*?)```", (ROOT / "docs/workers/jobs.md").read_text(), re.DOTALL
    )
    exec(recipe[1], {})  # noqa: S102 - our own page
    yield captured
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


async def test_each_error_is_sent_once_with_its_job_and_tenant(events, shard_cluster):
    keys = ["acme", "globex", "initech"]
    executor = Executor(shard_cluster.endpoints, namespace="test", name="a", keys=keys)

    @executor.job(every=3600)
    def plain(shard):
        raise OSError(shard.key)

    @executor.job(every=3600)
    @executor.job(every=3600, name="slow", timeout_s=0.5)
    @executor.job(every=plain, name="unscheduled")
    async def concurrent(shard):
        await asyncio.sleep(1)
        raise OSError(shard.key)

    async with executor:
        await shard_cluster.advance(20)
    sent = [
        (one["tags"]["job"], one["tags"]["tenant"], one["exception"]["values"][-1]["value"])
        for one in events
    ]
    assert sorted(sent) == [
        (job, key, "the run took over 0.5 s" if job == "slow" else key)
        for job in ("concurrent", "plain", "slow", "unscheduled")
        for key in keys
    ]
