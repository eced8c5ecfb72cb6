"""Helpers with which browser tests read the dashboard and wait for it, and their pytest marks."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest

from tests.waiting import until

TIMEOUT_S = 60.0
"""Generous, because the browser and the nodes share the CPU."""
BROWSER_MARKS = [
    pytest.mark.slow,
    pytest.mark.browser,
    pytest.mark.timeout(300),
    pytest.mark.asyncio(loop_scope="session"),
]


class Tab:
    """A browser tab: its Playwright `page`, and the errors and warnings of its console."""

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


OpenTab = Callable[..., Coroutine[Any, Any, Tab]]
"""The type of the fixture `open_tab`, which opens a URL in a new browser context."""
SaveScreenshot = Callable[[Any, str], Coroutine[Any, Any, None]]
"""The type of the fixture `save_screenshot`, which saves one if `--screenshots` is given."""


async def read_text(tab: Tab, selector: str) -> str:
    result: str = await tab.page.inner_text(selector)
    return result


async def read_table(tab: Tab, body: str) -> dict[str, dict[str, str]]:
    """The visible cells of the table whose `<tbody>` has the id `body`: [first cell][heading]."""
    rows = await tab.page.evaluate(
        "id => [...document.getElementById(id).parentElement.rows].map(row => [...row.cells]"
        ".filter(cell => !cell.hidden).map(cell => cell.innerText.trim()))",
        body,
    )
    return {row[0]: dict(zip(rows[0], row, strict=True)) for row in rows[1:]}


async def find_overflowing_elements(tab: Tab) -> list[str]:
    """The first 120 characters of HTML of each part of the page that is wider than its box."""
    result: list[str] = await tab.page.locator("html, .card, .scroll, dialog").evaluate_all(
        "all => all.filter(one => one.scrollWidth > one.clientWidth)"
        ".map(one => one.outerHTML.slice(0, 120))"
    )
    return result


async def wait_until_live(tab: Tab) -> None:
    """Wait until the page is connected to a node and lists executors."""
    await tab.page.wait_for_selector("#status.live")
    await wait_for_script(tab, "document.querySelectorAll('#executors tr').length > 0")


async def wait_for_capacity_table(tab: Tab) -> None:
    """Wait for the table of capacity estimates, which the page requests separately."""
    await wait_for_script(tab, "document.querySelectorAll('#capacity tr').length > 0")


async def wait_for_script(tab: Tab, script: str, value: Any = None) -> None:
    """Wait until a script returns true. The page's CSP blocks `wait_for_function`."""
    await until(lambda: tab.page.evaluate(script, value), TIMEOUT_S)


async def find_shard(tab: Tab, text: str) -> None:
    await tab.page.fill("#find-key", text)
    await tab.page.press("#find-key", "Enter")


async def sign_in(tab: Tab, token: str) -> None:
    await tab.page.fill("#token", token)
    await tab.page.press("#token", "Enter")


async def read_commands(tab: Tab, within: str = "#detail") -> dict[str, str]:
    """The suggested commands, by the page's id for each, such as "drain host"."""
    offers = await tab.page.locator(f"{within} .offer").evaluate_all(
        "all => all.map(one => [one.dataset.key, one.querySelector('code').textContent])"
    )
    return dict(offers)


async def wait_for_refresh(tab: Tab, path: str = "/balance/placement") -> None:
    """Wait until the page has drawn a response to a request that it has not sent yet."""
    for _ in range(2):  # the second request follows the drawing of the first
        await tab.page.wait_for_event("request", lambda request: request.url.endswith(path))


@contextlib.asynccontextmanager
async def responses_held(tab: Tab, pattern: str) -> AsyncIterator[asyncio.Event]:
    """Delay the responses for matching URLs until the block ends. The event says that one waits."""
    is_waiting, may_continue = asyncio.Event(), asyncio.Event()

    async def hold(route: Any) -> None:
        is_waiting.set()
        await may_continue.wait()
        await route.continue_()

    await tab.page.route(pattern, hold)
    try:
        yield is_waiting
    finally:
        may_continue.set()


async def find_accessibility_violations(tab: Tab) -> list[tuple[str, list[str]]]:
    """Return each serious or critical violation, as a rule and up to three offending elements.

    The page must have loaded axe-core, the accessibility checker.
    """
    result = await tab.page.evaluate("axe.run()")
    return [
        (item["id"], [node["html"] for node in item["nodes"]][:3])
        for item in result["violations"]
        if item["impact"] in {"serious", "critical"}
    ]
