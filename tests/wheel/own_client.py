"""A user's test in a project that has its own top-level `client`, which is also a name of the kit.

`python -m tests.wheel` copies it next to a `client` module that sets `IS_OWN`. That module must win
the import, while `shard_coordinator` and its pytest fixture `shard_cluster` still work.
"""

import client
from shard_coordinator import blocking, fencing


async def test_both_imports_work(shard_cluster):
    assert client.IS_OWN
    assert blocking.Router
    assert fencing.SqlFence
    started = []
    async with shard_cluster.executor("a", on_start=started.append, on_stop=started.remove):
        await shard_cluster.declare("acme")
        await shard_cluster.until(lambda: started)
        assert started[0].may_act()
