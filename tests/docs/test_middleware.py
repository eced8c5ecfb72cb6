"""The manual gives the middleware's real options and default time limits."""

import inspect
import re

import pytest

from shard_coordinator import Executor
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.options import ExecutorOptions
from shard_coordinator.asgi.worker.limits import TimeLimits
from shard_coordinator.executor.deadlines import EXIT_SHARE
from tests.docs.pages import ROOT


def section(page, title):
    """The text below a heading, on one line."""
    rest = (ROOT / "docs" / page).read_text().partition(f"# {title}\n")[2]
    return " ".join(rest.partition("\n#")[0].split())


def test_the_reference_lists_the_executor_options_that_are_passed_and_refused():
    text = section("web/middleware.md", "Executor options")
    passed = set(re.findall(r"`([a-z_]+)`", text.partition("Any other option")[0]))
    assert passed == ExecutorOptions.__annotations__.keys()

    first_cells = " ".join(re.findall(r"\| \| (`.*?) \|", text.replace("---|", " |")))
    refused = set(re.findall(r"`(\w+)`", first_cells))
    own = inspect.signature(ShardMiddleware).parameters.keys()
    assert refused == inspect.signature(Executor).parameters.keys() - passed - own - {"access"}
    for name in refused:
        with pytest.raises(TypeError, match=f"no option {name}"):
            ShardMiddleware(None, namespace="rooms", key="/{room}", **{name: None})


def test_the_guides_give_the_default_time_limits():
    limits = TimeLimits.of(None, None, has_state=True)
    work_s = limits.leave_s * EXIT_SHARE
    times = section("workers/running-work.md", "Time limits")
    assert f"An exit | {work_s:g} s ({100 * EXIT_SHARE:g} % of `leave_timeout_s`)" in times
    assert f"`finish_timeout_s`: {limits.finish_s / 60:g} minutes" in times
