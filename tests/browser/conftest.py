"""Browser fixtures. Tests are skipped without Chromium or Playwright (the `browser` extra)."""

import shutil
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

CHROMIUM_ARGUMENTS = [
    "--no-sandbox",  # required as root; only our own page is loaded
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
Screenshot = Callable[[Any, str], Coroutine[Any, Any, None]]


@pytest.fixture(scope="session")
def chromium_path() -> str:
    for name in ("chromium", "chromium-browser", "google-chrome"):
        if executable := shutil.which(name):
            return executable
    pytest.skip("no Chromium is installed (Debian: apt install chromium)")


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser(chromium_path: str) -> AsyncIterator[Any]:
    playwright = pytest.importorskip(
        "playwright.async_api", reason="Playwright is not installed (pip install '.[browser]')"
    )
    async with playwright.async_playwright() as driver:
        chromium = await driver.chromium.launch(
            executable_path=chromium_path, args=CHROMIUM_ARGUMENTS
        )
        yield chromium
        await chromium.close()


class Window:
    """A page and its console errors and warnings."""

    def __init__(self, page: Any) -> None:
        self.page = page
        self.errors: list[str] = []
        page.on("console", self._record)
        page.on("pageerror", lambda error: self.errors.append(str(error)))

    def _record(self, message: Any) -> None:
        # A busy machine can cause an election in any test, and the page then retries.
        if message.type in {"error", "warning"} and "status of 503" not in message.text:
            self.errors.append(message.text)

    def errors_except(self, *expected: str) -> list[str]:
        return [error for error in self.errors if not any(part in error for part in expected)]


@pytest_asyncio.fixture(loop_scope="session")
async def window(browser: Any) -> AsyncIterator[Callable[..., Coroutine[Any, Any, Window]]]:
    """Yield a function that opens a URL in a new browser context and returns its `Window`."""
    contexts = []

    async def open_window(
        url: str, *, dark: bool = False, width: int = 1360, height: int = 1000, **options: Any
    ) -> Window:
        context = await browser.new_context(
            viewport={"width": width, "height": height},
            color_scheme="dark" if dark else "light",
            reduced_motion="reduce",
            **options,
        )
        contexts.append(context)
        window = Window(await context.new_page())
        window.page.set_default_timeout(60_000)
        await window.page.goto(url)
        return window

    yield open_window
    for context in contexts:
        await context.close()


@pytest.fixture
def screenshot(request: pytest.FixtureRequest) -> Screenshot:
    """Save a screenshot if `--screenshots` names a folder."""
    folder = request.config.getoption("--screenshots")
    if folder:
        Path(folder).mkdir(parents=True, exist_ok=True)

    async def take(page: Any, name: str) -> None:
        if folder:
            await page.screenshot(path=Path(folder) / f"{name}.png", full_page=True)

    return take


@pytest.fixture
def axe(request: pytest.FixtureRequest) -> str:
    """The source of axe-core, the accessibility checker, from the path given by `--axe`."""
    path = request.config.getoption("--axe")
    if not path:
        pytest.skip("pass --axe PATH/axe.min.js (npm pack axe-core)")
    return Path(path).read_text()
