"""Each framework in the table of docs/web/recipes.md works on two workers, but only with `Sticky`.

Every application counts per session. The table supplies the expression that creates `app`. A
`…_counter` function opens a session, and yields a function that increments and returns its count.
"""

import asyncio
import contextlib
import importlib.util
import re
from collections.abc import Callable
from typing import NamedTuple

import aiohttp
import pytest

from tests.docs.pages import ROOT
from tests.recipes.conftest import read_recipe

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.filterwarnings("default"),  # the libraries' own warnings must not fail a test
]

TITLE = "Frameworks that need only a cookie"
SECTION = (ROOT / "docs/web/recipes.md").read_text().partition(TITLE)[2].partition("\n## ")[0]
TABLE = dict(re.findall(r"^\| ([\w ]+) \| (`.*?) \|", SECTION, re.MULTILINE))

DJANGO = """
import django.conf, django.core.asgi, django.http, django.urls
django.conf.settings.configure(
    SECRET_KEY="test", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
def count(request):
    request.session["count"] = request.session.get("count", 0) + 1
    return django.http.HttpResponse(str(request.session["count"]))
urlpatterns = [django.urls.path("", count)]
"""
DASH = """
import collections, uuid, a2wsgi
from dash import Dash, Input, Output, State, dcc, html
dash_app, counts = Dash(__name__), collections.Counter()
dash_app.layout = lambda: html.Div(
    [dcc.Store("session", data=uuid.uuid4().hex), html.Button("Count", "add"), html.P(id="total")]
)
@dash_app.callback(Output("total", "children"), Input("add", "n_clicks"), State("session", "data"))
def count(clicks, session):
    counts[session] += bool(clicks)
    return f"Total {counts[session]}"
"""
SHINY = """
import shiny
from shiny import render, ui
app_ui = ui.page_fluid(
    ui.input_action_button("add", "Count"), ui.output_text("total"), ui.download_button("f", "Save")
)
def server(input, output, session):
    @render.text
    def total():
        return f"Total {input.add()}"
    @render.download(filename="total.txt")
    def f():
        yield str(input.add())
"""
STREAMLIT_PAGE = """
import streamlit as st
st.session_state.total = st.session_state.get("total", 0) + st.button("Count")
st.download_button("Save", str(st.session_state.total), on_click="ignore")
st.text(f"Total {st.session_state.total}")
"""
MARIMO_PAGE = """
import marimo
app = marimo.App()
@app.cell
def _():
    import marimo as mo
    button = mo.ui.button(label="Count", value=0, on_click=lambda total: total + 1)
    button
    return button, mo
@app.cell
def _(button, mo):
    mo.md(f"Total {button.value}")
"""
CHAINLIT_PAGE = """
import chainlit as cl
async def show(total):
    cl.user_session.set("total", total)
    await cl.Message(f"Total {total}", actions=[cl.Action("add", {}, label="Count")]).send()
@cl.on_chat_start
async def start():
    await show(0)
@cl.action_callback("add")
async def count(action):
    await show(cl.user_session.get("total") + 1)
"""
MCP = """
import collections
from mcp.server.mcpserver import Context, MCPServer
mcp_server, counts = MCPServer("counter"), collections.Counter()
@mcp_server.tool()
async def count(context: Context) -> int:
    session = context.request_context.request.query_params["session_id"]
    counts[session] += 1
    return counts[session]
"""


@contextlib.asynccontextmanager
async def http_counter(url, _open_page):
    async with aiohttp.ClientSession(raise_for_status=True) as http:

        async def count():
            async with http.get(url) as response:
                return int(await response.text())

        yield count


@contextlib.asynccontextmanager
async def mcp_counter(url, _open_page):
    from mcp import ClientSession
    from mcp.client.sse import sse_client

    async with sse_client(f"{url}/sse") as streams, ClientSession(*streams) as session:
        await session.initialize()

        async def count():
            return (await session.call_tool("count")).structured_content["result"]

        yield count


@contextlib.asynccontextmanager
async def page_counter(url, open_page):
    """Clicks "Count". If the page offers the total as a download, the count is read from there."""
    page = await open_page(url)
    total = 0
    await page.get_by_text("Total 0").wait_for()

    async def count():
        nonlocal total
        total += 1
        await page.get_by_role("button", name="Count").last.click()
        await page.get_by_text(f"Total {total}").wait_for()
        save = page.get_by_text("Save", exact=True)
        if not await save.count():
            return total
        async with page.expect_download() as download:
            await save.click()
        return int((await (await download.value).path()).read_text())

    yield count


class Framework(NamedTuple):
    modules: str
    counter: Callable
    service: str
    """The source that precedes the table's expression."""
    page: str = ""


FRAMEWORKS = {
    "Django": Framework("django", http_counter, DJANGO),
    "Dash": Framework("dash a2wsgi", page_counter, DASH),
    "Shiny": Framework("shiny", page_counter, SHINY),
    "Streamlit": Framework("streamlit", page_counter, "import streamlit", STREAMLIT_PAGE),
    "marimo": Framework("marimo", page_counter, "import marimo", MARIMO_PAGE),
    "Chainlit": Framework(
        "chainlit",
        page_counter,
        "import fastapi\nfrom chainlit.utils import mount_chainlit",
        CHAINLIT_PAGE,
    ),
    "MCP over SSE": Framework("mcp", mcp_counter, MCP),
}


async def start(service, name, last_lines):
    framework = FRAMEWORKS[name]
    for module in framework.modules.split():
        if importlib.util.find_spec(module) is None:
            pytest.skip(f"needs {module}: see `make test-recipes` in docs/contributing.md")
    (service.servers.folder / "page.py").write_text(framework.page)
    creation = "\n".join(re.findall(r"`(.*?)`", TABLE[name]))
    await service.run_source(f"{framework.service}\napp = {creation}\n{last_lines}", worker_count=2)


async def count_six_times(service, name, open_page):
    async with FRAMEWORKS[name].counter(service.url, open_page) as count:
        counts = [await count() for _ in range(3)]
        # With an even number of requests per count, round robin would always pick the same worker.
        async with aiohttp.request("GET", f"{service.url}/another-client"):
            pass
        return counts + [await count() for _ in range(3)]


def test_every_row_of_the_table_is_tested():
    assert TABLE.keys() == FRAMEWORKS.keys()


@pytest.mark.parametrize("name", FRAMEWORKS)
async def test_a_session_keeps_its_count(service, open_page, name):
    await start(service, name, read_recipe(TITLE))
    assert await count_six_times(service, name, open_page) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("name", FRAMEWORKS)
async def test_a_session_breaks_without_the_middleware(service, open_page, name):
    await start(service, name, "")
    counts = []
    # The frameworks fail in different ways: an error, a wrong count or no response.
    with contextlib.suppress(Exception):
        async with asyncio.timeout(40):
            counts = await count_six_times(service, name, open_page)
    assert counts != [1, 2, 3, 4, 5, 6]
