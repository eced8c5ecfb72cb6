"""Runs one example of docs/workers/frameworks.md against `url`, and records its jobs."""

import asyncio
import contextlib
import os
import re
import sys
from pathlib import Path
from unittest import mock

from shard_coordinator import Executor
from tests.client.whole_programs.inference import switch_off_inference

PAGE = Path(__file__).parents[2] / "docs/workers/frameworks.md"
TENANTS = ("1", "2")
QUEUE_CONSUMER = "consumer.py"


def run_program(file, *arguments):
    """Execute a file of the page as a module, and return its globals."""
    source = re.search(rf"(?s)as `{file}`:\s+```python\n(.*?)```", PAGE.read_text())[1]
    with mock.patch.object(sys, "argv", [file, *arguments]):
        exec(source, names := {"__name__": file})  # noqa: S102 - our own page
    return names


async def main(title, name, endpoints, url, journal):
    def record(*words):
        with Path(journal).open("a") as file:
            file.write(" ".join((name, *words)) + "\n")

    async def handle(tenant, job):
        record("began", tenant, job)
        with contextlib.suppress(FileNotFoundError):
            Path(journal).with_name(f"slow-{tenant}").unlink()  # the test asks for one slow job
            await asyncio.sleep(7)
        await asyncio.sleep(0.5)  # longer than the time between two chat messages
        record("done", tenant, job)

    def new_bot(tenant):
        from aiogram import Bot
        from aiogram.client.session.aiohttp import AiohttpSession
        from aiogram.client.telegram import TelegramAPIServer

        return Bot(f"{tenant}:test", session=AiohttpSession(api=TelegramAPIServer.from_base(url)))

    def new_app(tenant):
        from slack_bolt.async_app import AsyncApp
        from slack_sdk.web.async_client import AsyncWebClient

        client = AsyncWebClient(tenant, base_url=f"{url}/slack/")
        return AsyncApp(client=client, process_before_response=True, signing_secret="test")

    if title == QUEUE_CONSUMER:
        os.environ.update(REDIS_URL=url, SHARDCTL_ENDPOINTS=endpoints)
        names = run_program(title, name)
        names["handle"] = lambda order: handle(order["customer"], order["item"])
        await names["main"]()
        return
    names = {"handle": handle, "new_bot": new_bot, "new_app": new_app, "app_token_of": str}
    names |= {"DATABASE_URL": url, "REDIS_URL": url, "AMQP_URL": url}
    names["EVENTS_URL"] = f"{url.replace('http', 'ws')}/events"
    section = PAGE.read_text().partition(f"\n### {title}\n")[2]
    source = re.search(r"```python\n(.*?)```", section, re.DOTALL)[1]
    exec(source, names)  # noqa: S102 - our own page
    await names["run_worker"](Executor(endpoints, namespace="tenants", name=name, keys=TENANTS))


if __name__ == "__main__":
    *arguments, inference = sys.argv[1:]
    if inference == "off":
        switch_off_inference()
    asyncio.run(main(*arguments))
