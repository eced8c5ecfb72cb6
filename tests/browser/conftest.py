"""Fixtures for the tests that open the dashboard in a real browser.

The tests are skipped without Chromium or Playwright (the `browser` group). A `Tab` wraps a
Playwright page and collects its console errors.
"""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from tests.browser.page import OpenTab, SaveScreenshot, Tab

CHROMIUM_ARGUMENTS = [
    "--no-sandbox",  # required as root; only our own page is loaded
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]


@pytest.fixture(scope="session")
def chromium_path() -> str:
    for name in ("chromium", "chromium-browser", "google-chrome"):
        if executable := shutil.which(name):
            return executable
    pytest.skip("no Chromium is installed (Debian: apt install chromium)")


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser(chromium_path: str) -> AsyncIterator[Any]:
    playwright = pytest.importorskip(
        "playwright.async_api", reason="Playwright is not installed (pip install --group browser)"
    )
    async with playwright.async_playwright() as driver:
        chromium = await driver.chromium.launch(
            executable_path=chromium_path, args=CHROMIUM_ARGUMENTS
        )
        yield chromium
        await chromium.close()


@pytest_asyncio.fixture(loop_scope="session")
async def open_tab(browser: Any) -> AsyncIterator[OpenTab]:
    """Yield a function that opens a URL in a new browser context and returns its `Tab`."""
    contexts = []

    async def open_in_new_context(
        url: str, *, dark: bool = False, width: int = 1360, height: int = 1000, **options: Any
    ) -> Tab:
        context = await browser.new_context(
            viewport={"width": width, "height": height},
            color_scheme="dark" if dark else "light",
            reduced_motion="reduce",
            **options,
        )
        contexts.append(context)
        tab = Tab(await context.new_page())
        tab.page.set_default_timeout(60_000)
        await tab.page.goto(url)
        return tab

    yield open_in_new_context
    for context in contexts:
        await context.close()


@pytest.fixture
def save_screenshot(request: pytest.FixtureRequest) -> SaveScreenshot:
    """Return a function that saves a screenshot, if pytest's `--screenshots` names a folder."""
    folder = request.config.getoption("--screenshots")
    if folder:
        Path(folder).mkdir(parents=True, exist_ok=True)

    async def save(page: Any, name: str) -> None:
        if folder:
            await page.screenshot(path=Path(folder) / f"{name}.png", full_page=True)

    return save


@pytest.fixture
def axe_source(request: pytest.FixtureRequest) -> str:
    """The source of axe-core, the accessibility checker, from the path given by `--axe`."""
    path = request.config.getoption("--axe")
    if not path:
        pytest.skip("pass --axe PATH/axe.min.js (npm pack axe-core)")
    return Path(path).read_text()
