"""Helpers with which browser tests read the dashboard and wait for it, and their pytest marks."""

from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from tests.browser.conftest import Window
from tests.waiting import until

MARKS = [
    pytest.mark.slow,
    pytest.mark.browser,
    pytest.mark.timeout(300),
    pytest.mark.asyncio(loop_scope="session"),
]

OpenPage = Callable[..., Coroutine[Any, Any, Window]]


async def text(window: Window, selector: str) -> str:
    result: str = await window.page.inner_text(selector)
    return result


async def table(window: Window, body: str) -> dict[str, dict[str, str]]:
    """The visible cells of the table whose `<tbody>` has the id `body`: [first cell][heading]."""
    rows = await window.page.evaluate(
        "id => [...document.getElementById(id).parentElement.rows].map(row => [...row.cells]"
        ".filter(cell => !cell.hidden).map(cell => cell.innerText.trim()))",
        body,
    )
    return {row[0]: dict(zip(rows[0], row, strict=True)) for row in rows[1:]}


async def overflowing(window: Window) -> list[str]:
    """The first 120 characters of HTML of each part of the page that is wider than its box."""
    result: list[str] = await window.page.locator("html, .card, .scroll, dialog").evaluate_all(
        "all => all.filter(one => one.scrollWidth > one.clientWidth)"
        ".map(one => one.outerHTML.slice(0, 120))"
    )
    return result


async def wait_until_live(window: Window) -> None:
    """Wait until the page is connected to a node and lists executors."""
    await window.page.wait_for_selector("#status.live")
    await wait_for_script(window, "document.querySelectorAll('#executors tr').length > 0")


async def wait_for_script(window: Window, script: str, value: Any = None) -> None:
    """Wait until a script returns true. The page's CSP blocks `wait_for_function`."""
    await until(lambda: window.page.evaluate(script, value), 60.0)


async def serious_violations(window: Window) -> list[tuple[str, list[str]]]:
    """Run axe-core, which must be loaded, and return each rule with some offending elements."""
    result = await window.page.evaluate("axe.run()")
    return [
        (item["id"], [node["html"] for node in item["nodes"]][:3])
        for item in result["violations"]
        if item["impact"] in {"serious", "critical"}
    ]
