"""Reads and waits for the dashboard's page."""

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

Open = Callable[..., Coroutine[Any, Any, Window]]


async def text(window: Window, selector: str) -> str:
    result: str = await window.page.inner_text(selector)
    return result


async def live(window: Window) -> None:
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
