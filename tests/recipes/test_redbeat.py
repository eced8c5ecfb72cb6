"""With the setting of docs/workers/commands.md, RedBeat goes on after its replica is killed."""

import re
import sys

import pytest

from tests.client.fencing.servers import redis_server
from tests.docs.pages import ROOT
from tests.system.command_programs import CELERY_APP
from tests.waiting import until


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_the_next_replica_does_not_wait_for_redbeats_lock(servers):
    pytest.importorskip("redbeat", reason="run `make test-recipes`")
    setting = re.search(r"`(redbeat_.*?)`", (ROOT / "docs/workers/commands.md").read_text())[1]
    ticks = servers.folder / "ticks"
    ticks.touch()
    run = ["shard_coordinator.cli.main", "run", "-n", "scheduler", "--shard", "beat"]
    beat = [sys.executable, "-m", "celery", "-A", "shop", "beat", "-S", "redbeat.RedBeatScheduler"]
    await servers.start_dev_node()
    with redis_server() as port:
        settings = [
            f"redbeat_redis_url = 'redis://127.0.0.1:{port}'",
            "redbeat_lock_timeout = 1500",  # the default, which the short loop interval would lower
            setting,
        ]
        source = CELERY_APP + "".join(f"app.conf.{line}\n" for line in settings)
        (servers.folder / "shop.py").write_text(source)
        for name in ("first", "second"):
            await servers.start(name, 0, *run, "--name", name, "--", *beat, REPLICA=name)
            await until(lambda name=name: name in ticks.read_text(), within_s=90)
            await servers.processes.kill(name)
