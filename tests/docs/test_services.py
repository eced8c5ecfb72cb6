"""The advice of docs/workers/services.md for deploys holds. `copied/` runs that page's code."""

import contextlib

import pytest

from shard_coordinator import CallRefused, Method, SqlStore
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.heavy

play = Method[None, None]("play", once=True)
award = Method[None, None]("award", once=True)  # the new method


@contextlib.asynccontextmanager
async def deploy(tmp_path, *, old_has_handler, by_message):
    """Yield the middle of a deploy: a new worker runs ann, and an old one her team."""

    async def on_play(_shard, _request, stored):
        if by_message:
            stored.send("team", award, None)
            return
        try:
            await router.ask("team", award, None, id="first")
        except CallRefused:
            outcomes.append("refused")

    async def on_award(_shard, _request):
        outcomes.append("awarded")

    def worker(name):
        executor = cluster.executor(name, state=SqlStore(f"sqlite:///{tmp_path}/a", default={}))
        executor.serve(play)(on_play)
        if name == "new" or old_has_handler:
            executor.serve(award)(on_award)
        return executor

    outcomes = []
    async with (
        LocalCluster() as cluster,
        cluster.router() as router,
        worker("new"),
        worker("old") as old,
    ):
        await cluster.place({"ann": "new", "team": "old"})
        await router.ask("ann", play, None)
        yield cluster, old, outcomes


@pytest.mark.parametrize(("is_second", "outcome"), [(False, "refused"), (True, "awarded")])
async def test_a_call_of_a_new_method_needs_two_deploys(tmp_path, is_second, outcome):
    async with deploy(tmp_path, old_has_handler=is_second, by_message=False) as (_, _, outcomes):
        assert outcomes == [outcome]


async def test_a_message_needs_one_deploy(tmp_path):
    async with deploy(tmp_path, old_has_handler=False, by_message=True) as (cluster, old, outcomes):
        await cluster.advance(10)
        assert outcomes == []
        await old.leave()
        await cluster.until(lambda: outcomes == ["awarded"], within_s=300)
