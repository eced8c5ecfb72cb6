"""Runs a block of docs/web/recipes.md in several uvicorn processes, behind a load balancer.

A *recipe* is the Python block under one heading of that page: an application plus the lines that
add the sharding middleware. The `servers` fixture, from tests/asgi, starts a development node and
uvicorn processes, and keeps their files and logs in a temporary folder. Each uvicorn process is a
*worker*, and joins as one executor.
"""

import asyncio
import re

import pytest

from shard_coordinator import Operator
from tests.asgi import conftest as asgi
from tests.browser import conftest as browsers
from tests.docs.pages import ROOT
from tests.ports import free_port
from tests.recipes.load_balancer import LoadBalancer

# Binding these fixtures here makes them available to the tests in this folder.
servers, chromium_path = asgi.servers, browsers.chromium_path

ADDED = "  # added"
"""Ends each line that a recipe adds to an ordinary application."""
NO_TELEMETRY = {
    "GRADIO_ANALYTICS_ENABLED": "False",  # also turns off the version check
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "LANGSMITH_TRACING": "false",
    "MARIMO_SKIP_UPDATE_CHECK": "1",
    "OTEL_SDK_DISABLED": "true",
    "STREAMLIT_BROWSER_GATHER_USAGE_STATS": "false",
}
"""Environment variables that keep the recipes' frameworks from contacting the internet."""


def read_recipe(title):
    section = (ROOT / "docs/web/recipes.md").read_text().partition(f"\n## {title}\n")[2]
    return re.search(r"```python\n(.*?)```", section, re.DOTALL)[1]


class RecipeService:
    """Workers "w0", "w1" and so on, behind a round-robin load balancer at `url`."""

    def __init__(self, servers, operator):
        self.servers, self.operator = servers, operator
        self.url = self.namespace = ""
        self.ports: dict[str, int] = {}
        """The port of each worker. The load balancer follows changes to this dict."""

    async def run_recipe(self, title, *, has_middleware=True, extra_source=""):
        """Run a recipe in three workers, with or without its added lines, plus `extra_source`."""
        lines = read_recipe(title).splitlines()
        self.namespace = re.search(r'namespace="(\w+)"', "".join(lines))[1]
        # A recipe must add at least one line, and may add at most three.
        assert 0 < sum(line.endswith(ADDED) for line in lines) <= 3
        selected = [line for line in lines if has_middleware or not line.endswith(ADDED)]
        await self.run_source("\n".join([*selected, extra_source]), worker_count=3)

    async def run_source(self, source, worker_count):
        (self.servers.folder / "service.py").write_text(source)
        await asyncio.gather(*(self.add_worker(f"w{number}") for number in range(worker_count)))

    async def add_worker(self, name="w3"):
        port = free_port()
        await self.servers.start_uvicorn(name, port, "service:app")
        self.ports[name] = port

    async def move_to_another_worker(self, key):
        """Move a shard, as balancing might after a scale-out."""
        owner = (await self.operator.shard(self.namespace, key)).executor
        names = [executor.executor for executor in await self.operator.executors(self.namespace)]
        target = max(name for name in names if name != owner)
        await self.operator.move_shard(self.namespace, key, to=target, reason="test")

    async def kill_worker(self, name):
        await self.servers.processes.kill(name)
        del self.ports[name]

    def read_logs(self):
        return "".join(map(self.servers.read_log, self.ports))


@pytest.fixture(autouse=True)
def no_telemetry(monkeypatch, tmp_path):
    for name, value in (NO_TELEMETRY | {"GRADIO_TEMP_DIR": str(tmp_path)}).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
async def service(servers):
    """A node and a load balancer, with no workers until the test calls `run_recipe`."""
    await servers.start_dev_node()
    async with Operator(servers.endpoints) as operator:
        service = RecipeService(servers, operator)
        async with LoadBalancer(service.ports).listening() as service.url:
            yield service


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

        async def open_url(url):
            page = await browser.new_page()
            page.set_default_timeout(60_000)
            await page.goto(url, wait_until="commit")
            return page

        yield open_url
        await browser.close()
