"""Pytest options, Hypothesis settings and fixtures that apply to the whole test suite."""

import asyncio
import gc
import logging
import os
import signal
from collections.abc import AsyncIterator, Generator, Iterator

import pytest
from hypothesis import settings

from shard_coordinator._support.clock import override_clock
from shard_coordinator._support.database_time import override_database_time
from shard_coordinator.testing.virtual_time import VirtualTime
from tests.seeds import how_to_repeat, seed_test, set_start_time
from tests.skips import fail_unless_expected

# These helpers assert for their callers, and a failure should show the values.
pytest.register_assert_rewrite("tests.client.cpu_use", "tests.fleet.requirements")

# A fixed seed makes failures reproducible, if the same tests are selected: Hypothesis also draws
# constants from the product modules that are loaded. Deadlines are off because they measure the
# machine, not the code. `--hypothesis-profile=explore` tries more examples, at random.
settings.register_profile("same", derandomize=True, deadline=None, database=None)
settings.register_profile("explore", deadline=None, max_examples=2000)
settings.load_profile("same")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--public-aiohttp",
        action="store_true",
        help="run in-process nodes without the fast path, as with an unsupported aiohttp",
    )
    parser.addoption(
        "--part",
        metavar="K/N",
        help="run every Nth of the selected tests, starting with number K modulo N",
    )
    parser.addoption(
        "--bank-on",
        choices=["sqlite", "postgresql", "mariadb"],
        default="sqlite",
        help="the database of those tests in tests/client/once that name none",
    )
    parser.addoption("--screenshots", metavar="DIR", help="save dashboard screenshots in DIR")
    parser.addoption("--axe", metavar="FILE", help="path to axe.min.js, for accessibility tests")


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Use one process more than there are cores, because tests wait for a quarter of their time."""
    return (yield) + 1


@pytest.hookimpl(trylast=True)  # after -m and -k have made their selection
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if part := config.getoption("--part"):
        number, count = map(int, part.split("/"))
        selected = items[number % count :: count]
        config.hook.pytest_deselected(items=list(set(items).difference(selected)))
        items[:] = selected


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the imported modules and the collected tests from the garbage collector.

    Each scan of them takes up to half a second of CPU. On a busy machine, that pause is long enough
    for the connections of a test to time out.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.config.getoption("--public-aiohttp") and item.get_closest_marker("fast_path"):
        pytest.skip("--public-aiohttp turns the fast path off")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    # A lone surrogate in a test's log would end the whole run, because pytest-xdist cannot send it.
    report.sections = [
        (title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections
    ]
    if report.failed:
        report.sections.append(("Seeds", how_to_repeat(report.nodeid)))
    if os.environ.get("FAIL_ON_SKIP"):
        fail_unless_expected(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if os.environ.get("FAIL_ON_SKIP"):
        fail_unless_expected(report)
    return report


@pytest.fixture(scope="session", autouse=True)
def _public_aiohttp(pytestconfig: pytest.Config) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if pytestconfig.getoption("--public-aiohttp"):
            patch.setattr("coordinator.api.server.listener.check_internals", lambda _server: False)
        yield


@pytest.fixture(autouse=True, scope="session")
def _no_ignored_signals() -> Iterator[None]:
    """Background jobs ignore SIGINT and `nohup` ignores SIGHUP. Children must not inherit that."""
    handlers = {signal.SIGINT: signal.default_int_handler, signal.SIGHUP: lambda *_: None}
    ignored = [number for number in handlers if signal.getsignal(number) is signal.SIG_IGN]
    for number in ignored:
        signal.signal(number, handlers[number])
    yield
    for number in ignored:
        signal.signal(number, signal.SIG_IGN)


@pytest.fixture(autouse=True)
def _seeded() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:  # a test may undo its own `monkeypatch`
        seed_test(patch)
        yield


@pytest.fixture
async def virtual_time() -> AsyncIterator[VirtualTime]:
    """Run the test's event loop on virtual time. A stuck test fails after 600 virtual seconds."""
    set_start_time()
    clock = VirtualTime.shared(asyncio.get_running_loop(), limit_s=600.0)
    yield clock
    if clock.give_back():  # returns the loop to real time
        override_clock(None)  # a `LocalCluster` leaves these clocks to the last user
        override_database_time(None)


@pytest.fixture
def _no_stray_cpu() -> Iterator[None]:
    """A first import or a garbage collection is charged to whichever shard's code causes it."""
    pytest.importorskip("anyio").get_available_backends()  # imports them
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def _oldest_format(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run clusters as if an old release had founded them and their executors had joined then."""

    async def keep_format(_store: object) -> bool:
        return True

    monkeypatch.setattr("coordinator.store.store.ReplicatedStore.use_newest_format", keep_format)
    monkeypatch.setattr("coordinator.store.store.ReplicatedStore.use_base_format", keep_format)
    monkeypatch.setattr("coordinator.leader.heartbeats.arrival_floor", lambda *_arguments: 0)


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undo a command's log setup, whose handler would write to this test's closed stderr."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = [handler for handler in root.handlers if handler in handlers]
    root.setLevel(level)
