"""Runs the code of the guides to streams and to interceptors."""

import asyncio
import logging
import re
from pathlib import Path

import pytest

from shard_coordinator import CallFailed, Method
from shard_coordinator.testing import LocalCluster

FOLDER = Path(__file__).parents[2] / "docs" / "workers"
PAGES = (FOLDER / "streams.md").read_text() + (FOLDER / "tracing.md").read_text()
BLOCKS = dict(re.findall(r"```python (\S+)\n(.*?)```", PAGES, re.DOTALL))


def run_block(name, /, **variables):
    exec(compile(BLOCKS[name], f"guide:{name}", "exec"), variables)  # noqa: S102 - our own page
    return variables


class Browser:
    """One request to an ASGI application."""

    def __init__(self, app, path, headers=()):
        self.body, self.has_left = "", asyncio.Event()
        scope = {"type": "http", "method": "GET", "path": path, "query_string": b""}
        self.task = asyncio.create_task(app(scope | {"headers": headers}, self.receive, self.send))

    async def receive(self):
        await self.has_left.wait()
        return {"type": "http.disconnect"}

    async def send(self, message):
        self.body += message.get("body", b"").decode()

    def events(self):
        return re.findall(r'data: "(.*)"\nid: (\d+)\n', self.body)


@pytest.mark.heavy
async def test_a_browser_follows_a_room_through_a_kill_and_resumes_from_its_last_id(tmp_path):
    assert set(BLOCKS) == {"declarations", "owner", "web", "interceptors"}
    async with LocalCluster() as cluster:
        await cluster.create_namespace("rooms")
        shared = run_block("declarations", endpoints=cluster.endpoints, __name__=__name__)
        shared["database_url"] = f"sqlite:///{tmp_path}/rooms.db"
        web = run_block("web", **shared)
        app, router, say = web["app"], web["router"], shared["say"]
        async with web["lifespan"](app):
            async with run_block("owner", **shared)["executor"] as first:
                early = Browser(app, "/rooms/lobby")
                await router.ask("lobby", say, "one")
                await cluster.until(early.events)
                await cluster.kill(first.name, namespace="rooms")
            async with run_block("owner", **shared)["executor"] as second:
                await router.ask("lobby", say, "two")
                late = Browser(app, "/rooms/lobby", [(b"last-event-id", b"1")])
                await cluster.until(lambda: len(early.events() + late.events()) == 3)
                assert early.events() == [("one", "1"), ("two", "2")]
                assert late.events() == [("two", "2")]
                for browser in early, late:
                    browser.has_left.set()
                    await browser.task
                await cluster.until(lambda: second.owned("lobby").activity.idle_s, within_s=1)


async def test_a_request_id_is_in_the_logs_of_both_ends(capsys):
    fail = Method[None, None]("fail")
    async with LocalCluster() as cluster:
        await cluster.create_namespace("accounts")
        block = run_block("interceptors", endpoints=cluster.endpoints)
        block["executor"].serve(fail)(lambda _shard, _request: 1 / 0)
        try:
            async with block["executor"], block["router"] as router:
                with block["request_id"].set("r1"):
                    with pytest.raises(CallFailed):
                        await router.ask("ann", fail, None)
                    logging.getLogger("web").warning("it has failed")
        finally:
            logging.getLogger().removeHandler(block["handler"])
    lines = capsys.readouterr().err
    assert "ERROR request=r1 call_failed" in lines
    assert "WARNING request=r1 it has failed" in lines
