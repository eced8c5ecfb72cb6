"""Runs a block of docs/recipes.md in several uvicorn processes, behind a load balancer.

A *recipe* is the Python block under one heading of that page: an application plus the lines that
add the sharding middleware. The `servers` fixture, from tests/asgi, starts a development node and
uvicorn processes, and keeps their files and logs in a temporary folder. `Service.accept` and
`_relay` are the load balancer, which sends each request to the next worker.
"""

import asyncio
import contextlib
import itertools
import re

import pytest

from shard_coordinator import Operator
from tests.asgi import conftest as asgi
from tests.browser import conftest as browsers
from tests.docs.pages import ROOT
from tests.ports import free_port

servers, chromium_path = asgi.servers, browsers.chromium_path

ADDED = "  # added"
"""Ends each line that a recipe adds to an ordinary application."""
NO_TELEMETRY = {
    "GRADIO_ANALYTICS_ENABLED": "False",  # also turns off the version check
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "OTEL_SDK_DISABLED": "true",
}


def read_recipe(title):
    section = (ROOT / "docs/recipes.md").read_text().partition(f"\n## {title}\n")[2]
    return re.search(r"```python\n(.*?)```", section, re.DOTALL)[1]


class Service:
    """Workers "w0", "w1" and so on, behind a round-robin load balancer at `url`."""

    def __init__(self, servers, operator):
        self.servers, self.operator = servers, operator
        self.url, self.namespace, self.ports, self.connections = "", "", {}, set()
        self._turns = itertools.count()

    async def start(self, title, *, has_middleware=True, ending=""):
        """Run a recipe in three workers, with or without its added lines, plus `ending`."""
        lines = read_recipe(title).splitlines()
        self.namespace = re.search(r'namespace="(\w+)"', "".join(lines))[1]
        # A recipe must add at least one line, and may add at most three.
        assert 0 < sum(line.endswith(ADDED) for line in lines) <= 3
        selected = [line for line in lines if has_middleware or not line.endswith(ADDED)]
        (self.servers.folder / "service.py").write_text("\n".join([*selected, ending]))
        await asyncio.gather(*(self.add_worker(f"w{number}") for number in range(3)))

    async def add_worker(self, name="w3"):
        await self.servers.start_uvicorn(name, port := free_port(), "service:app")
        self.ports[name] = port

    async def move(self, key):
        """Move a shard, as balancing might after a scale-out."""
        owner = (await self.operator.shard(self.namespace, key)).executor
        names = [executor.executor for executor in await self.operator.executors(self.namespace)]
        target = max(name for name in names if name != owner)
        await self.operator.move_shard(self.namespace, key, to=target, reason="test")

    def accept(self, reader, writer):
        self.connections.add(asyncio.create_task(self._relay(reader, writer)))

    async def _relay(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            head = await reader.readuntil(b"\r\n\r\n")
            if b"\nupgrade:" not in head.lower():  # one request per connection
                head = re.sub(rb"(?i)\nconnection:.*", b"", head)[:-2]
                head += b"Connection: close\r\n\r\n"
            port = list(self.ports.values())[next(self._turns) % len(self.ports)]
            from_worker, to_worker = await asyncio.open_connection("127.0.0.1", port)
            to_worker.write(head)
            await asyncio.gather(copy(reader, to_worker), copy(from_worker, writer))


async def copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


@pytest.fixture(autouse=True)
def no_telemetry(monkeypatch, tmp_path):
    for name, value in (NO_TELEMETRY | {"GRADIO_TEMP_DIR": str(tmp_path)}).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
async def service(servers):
    await servers.start_dev_node()
    async with Operator(servers.endpoints) as operator:
        service = Service(servers, operator)
        async with await asyncio.start_server(service.accept, "127.0.0.1", 0) as balancer:
            # A name, because aiohttp keeps no cookies for an address.
            service.url = f"http://localhost:{balancer.sockets[0].getsockname()[1]}"
            yield service
            for task in service.connections:
                task.cancel()
            await asyncio.gather(*service.connections, return_exceptions=True)


@pytest.fixture
async def open_page(chromium_path):
    """Opens a URL in a new browser profile, which can reach only this machine."""
    playwright = pytest.importorskip("playwright.async_api", reason="run `make test-recipes`")
    arguments = [
        *browsers.CHROMIUM_ARGUMENTS,
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost",
    ]
    async with playwright.async_playwright() as driver:
        browser = await driver.chromium.launch(executable_path=chromium_path, args=arguments)

        async def opened(url):
            page = await browser.new_page()
            page.set_default_timeout(60_000)
            await page.goto(url, wait_until="commit")
            return page

        yield opened
        await browser.close()
