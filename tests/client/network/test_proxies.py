"""A proxy's own response says nothing about the cluster, and a node's counts without its headers.

The clients reach an in-process coordinator through `Proxy`, in virtual time.
"""

import asyncio
import contextlib
import functools
import math
import re
from unittest.mock import AsyncMock

import pytest

from shard_coordinator import Operator, errors
from shard_coordinator.admin.transfer.operations import find_namespace
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli import hosts, waits
from shard_coordinator.cli.invocation import Settings
from shard_coordinator.cli.session import Session
from shard_coordinator.cli.survey import read_holds
from shard_coordinator.executor.key_lists.creation import create_shards
from shard_coordinator.network import calls
from shard_coordinator.network.transport import Response, TransportFailed
from shard_coordinator.testing import LocalCluster
from tests.client.transports import FirstEndpointRng, route_of


def page(status, body=b"<html>"):
    return Response(status, {"server": "proxy"}, body)


OWN_RESPONSES = [
    *map(page, [200, 302, 400, 401, 403, 404, 408, 413, 429, 500, 503]),
    page(200, b""),
    page(403, b""),
    Response(404, {"content-length": "0"}),  # HAProxy sends neither its name nor the date
    Response(404, {}, b"<!doctype html>"),
    page(200, b'{"status": "ok"}'),
    page(404, b'{"reason": "Not Found"}'),
    page(404, b'{"reason": "\xff"}'),
]
each_response = pytest.mark.parametrize("own", OWN_RESPONSES, ids=lambda r: f"{r.status} {r.body}")


class Proxy:
    """A transport that removes all of the node's headers."""

    def __init__(self, cluster):
        self._cluster, self._inner = cluster, cluster.transport()
        self._own, self._until, self._only = None, -math.inf, ""
        self.routes = []
        self.error_page = None  # replaces the node's errors of the same status

    def respond(self, own, seconds=math.inf, *, only=""):
        """Respond with `own` to the requests whose URL or body contains `only`."""
        self._own, self._until, self._only = own, self._cluster.now() + seconds, only

    async def request(self, method, url, **options):
        self.routes.append(route_of(url))
        if url.startswith("http://down"):
            raise TransportFailed("Connection refused", was_sent=False)
        if self._cluster.now() < self._until and self._only in f"{url} {options['body']}":
            await asyncio.sleep(0.002)
            return self._own
        url = f"{self._cluster.url}/{url.split('/', 3)[3]}"
        response = await self._inner.request(method, url, **options)
        if self.error_page is not None and response.status == self.error_page.status:
            return self.error_page
        return page(response.status, response.body)

    async def close(self):
        pass


@pytest.fixture
async def cluster():
    async with LocalCluster(namespace="t") as started:
        yield started


@pytest.fixture
def proxy(cluster):
    return Proxy(cluster)


def worker(cluster, proxy, name="a", **options):
    options = {"on_start": AsyncMock(), "on_stop": AsyncMock(), **options}
    return cluster.executor(name, transport=proxy, **options)


@pytest.mark.heavy
@each_response
async def test_a_worker_joins_afterwards_and_first_warns_of_the_status(cluster, proxy, own, caplog):
    proxy.respond(own, 15)
    async with worker(cluster, proxy):
        await cluster.place({"k": "a"})
    warning = next(text for text in caplog.messages if "heartbeat_failed" in text)
    assert f"HTTP status {own.status} " in warning
    assert f"{cluster.url}/v1/namespaces/t/" in warning


@each_response
async def test_a_deletion_succeeds_only_at_a_node(cluster, proxy, own):
    proxy.respond(own, 2)
    await cluster.operator(transport=proxy).delete_namespace("t")
    assert await cluster.operator().namespaces() == []


@each_response
async def test_a_client_moves_to_the_other_proxy(proxy, own):
    proxy.respond(own, only="http://first")
    operator = Operator("http://first http://second", transport=proxy, rng=FirstEndpointRng())
    for _ in range(2):
        assert (await operator.namespace("t")).namespace == "t"
    assert len(proxy.routes) == 3


@pytest.mark.parametrize(
    ("status", "kind", "exit_code"),
    [
        (200, errors.BadAnswer, 5),
        (401, errors.Unauthenticated, 1),
        (403, errors.Forbidden, 1),
        (404, errors.Unreachable, 5),
        (408, errors.OutcomeUnknown, 5),
        (500, errors.OutcomeUnknown, 5),
    ],
)
async def test_the_final_error_names_the_status_and_url(proxy, status, kind, exit_code):
    proxy.respond(page(status))
    urls = ["http://proxy/prefix"]
    if kind is not errors.OutcomeUnknown:  # the proxy's error is reported although others follow
        urls += [f"http://down{n}" for n in range(20)]
    with pytest.raises(kind, match=f"status {status} .* http://proxy/prefix/v1/") as raised:
        await Operator(urls, transport=proxy, rng=FirstEndpointRng()).delete_namespace("t")
    assert cli_errors.exit_code(raised.value) == exit_code
    assert "token" not in cli_errors.format_error("namespace delete", raised.value)


@pytest.mark.parametrize("timeout_s", [1, math.inf])
async def test_a_lasting_denial_ends_a_join(cluster, proxy, timeout_s):
    proxy.respond(page(403), 60)
    with pytest.raises(errors.Forbidden, match="from a proxy"):
        async with worker(cluster, proxy, join_timeout_s=timeout_s):
            pass


async def test_only_a_lasting_denial_ends_a_watch(cluster, proxy):
    operator = cluster.operator(transport=proxy)
    async with worker(cluster, proxy), contextlib.aclosing(operator.watch_events("t")) as pages:
        await anext(pages)
        await cluster.place({"k": "a"})
        proxy.respond(page(401), 2, only="/events")
        assert (await anext(pages)).events
        proxy.respond(page(401), only="/events")
        with pytest.raises(errors.Unauthenticated):
            await anext(pages)


@pytest.mark.parametrize("status", [403, 404])
@pytest.mark.parametrize(("seconds", "only"), [(4, ""), (math.inf, "DROP TABLE")])
async def test_a_failed_stop_outlasts_a_lost_route_but_holds_up_no_release(
    cluster, proxy, status, seconds, only
):
    async def stop(_shard):
        proxy.respond(page(status), seconds, only=only)
        raise OSError("DROP TABLE failed")

    async with worker(cluster, Proxy(cluster), "b"), worker(cluster, proxy, on_stop=stop):
        await cluster.place({"k": "a"})
        began_at = cluster.now()
        await cluster.move("k", "b")
        assert cluster.now() - began_at < 12
        events = (await cluster.operator().events("t")).events
        assert any("DROP TABLE" in str(event) for event in events) == (not only)


@pytest.mark.parametrize("status", [403, 404])
async def test_keys_are_created_singly_only_if_just_the_batches_are_rejected(
    cluster, proxy, status
):
    router, keys = cluster.router(transport=proxy), [f"k{n}" for n in range(50)]
    async with worker(cluster, Proxy(cluster)):
        proxy.respond(page(status))
        assert [*await create_shards(router, keys, bool)] == keys
        assert len(proxy.routes) < 15
        proxy.respond(page(status), only=calls.owners("t", keys).path)
        assert await create_shards(router, keys, bool) == {}
        assert cluster.owners().keys() == set(keys)


@pytest.mark.parametrize("status", [403, 404])
async def test_commands_do_not_wait_for_routes_that_only_add_a_note(cluster, proxy, status):
    session = Session(Settings((cluster.url,), "t"), cluster.operator(transport=proxy))
    proxy.respond(page(status))
    await hosts.mention_other_namespaces(session, "h")
    assert proxy.routes == ["h"]


async def test_holds_are_omitted_only_if_just_their_route_is_missing(cluster, proxy):
    operator = cluster.operator(transport=proxy)
    await operator.pause_balance("t", reason="test")
    proxy.respond(page(404), 2)
    assert await read_holds(operator.connection, 10)
    proxy.respond(page(404), only="/holds")
    began_at = cluster.now()
    assert await read_holds(operator.connection, 10) == []
    assert cluster.now() - began_at < 1


@pytest.mark.parametrize(
    ("response", "kind"),
    [
        (Response(204), None),
        (Response(200, {}, b' {"deleted": true}'), None),
        (Response(200), None),
        (Response(200, {"content-type": "text/plain"}, b"OK"), None),
        (Response(404), errors.NotFound),
        (Response(404, {}, b"no such namespace"), errors.NotFound),
        (Response(409, {"content-type": "application/json"}, b'{"detail": "x"}'), errors.Conflict),
        (Response(500, {"x-request-id": "1"}, b"{}"), errors.Unavailable),
        (Response(403), errors.Forbidden),
        (Response(409, {}, b'{"reason": "namespace_not_empty"}'), errors.Conflict),
    ],
)
async def test_a_tests_own_transport_need_not_respond_like_a_node(cluster, response, kind):
    transport = AsyncMock(**{"request.return_value": response})
    with pytest.raises(kind) if kind else contextlib.nullcontext():
        await cluster.operator(transport=transport).delete_namespace("t")
    assert transport.request.await_count == 1


async def test_a_heartbeat_that_is_too_large_for_a_proxy_omits_its_optional_fields(cluster, proxy):
    async def start(_shard):
        await asyncio.sleep(25)

    proxy.respond(page(413), only='"starting"')
    async with worker(cluster, proxy, on_start=start) as executor:
        await cluster.declare("k")
        await cluster.advance(30)
        assert executor.owned("k")


@pytest.fixture
def paging(proxy):
    """A proxy that replaces the node's 404 with its own page."""
    proxy.error_page = page(404)
    return proxy


@pytest.fixture
async def backup(cluster, tmp_path):
    await cluster.declare("saved")
    await cluster.operator().save_backup(tmp_path / "backup")
    return tmp_path / "backup"


async def test_a_restore_creates_a_namespace_behind_error_pages(cluster, paging, backup):
    await cluster.operator().delete_namespace("t")
    began_at = cluster.now()
    await cluster.operator(transport=paging).restore_backup(backup)
    assert cluster.now() - began_at < 3
    assert [view.key async for view in cluster.operator().shards("t")] == ["saved"]


@pytest.mark.parametrize(("seconds", "only"), [(2, ""), (math.inf, "/namespaces/t")])
async def test_a_lost_route_does_not_hide_a_namespace_from_a_restore(
    cluster, paging, seconds, only
):
    send = functools.partial(cluster.operator(transport=paging).connection.send, timeout_s=10)
    paging.respond(page(404), seconds, only=only)
    assert await find_namespace(send, "t") == await cluster.operator().namespace("t")


@pytest.mark.parametrize(
    ("fault", "seconds"), [("vanished", 0), ("lost route", 2), ("forbidden route", math.inf)]
)
async def test_a_restore_skips_only_the_removals_of_what_has_gone(
    cluster, paging, backup, fault, seconds
):
    operator, forward = cluster.operator(), paging.request
    await cluster.declare("extra", "other")

    async def request(method, url, **options):
        if url.endswith("/shards/extra"):
            paging.request = forward
            paging.respond(page(404), seconds, only="/shards/extra")
            if fault == "vanished":
                await operator.retire_shard("t", "extra")
        return await forward(method, url, **options)

    paging.request = request
    restore = cluster.operator(transport=paging).restore_backup(backup, replace=True)
    if fault == "forbidden route":
        with pytest.raises(errors.Unreachable):
            await restore
    else:
        await restore
        assert [view.key async for view in operator.shards("t")] == ["saved"]
    assert paging.request is forward


@pytest.mark.heavy
@pytest.mark.parametrize(("seconds", "only"), [(0, ""), (15, ""), (math.inf, "/shards/k")])
async def test_a_wait_for_a_deletion_ends_with_the_stop(cluster, paging, seconds, only):
    async def stop(shard):
        await asyncio.sleep(20 if shard.key == "k" else 28)
        stopped.append(shard.key)

    stopped, operator = [], cluster.operator()
    session = Session(Settings((cluster.url,), "t"), cluster.operator(transport=paging))
    async with worker(cluster, Proxy(cluster), on_stop=stop):
        await cluster.place({"k": "a", "slower": "a"})
        for key in ("k", "slower"):
            await operator.retire_shard("t", key)
        paging.respond(page(404), seconds, only=only)
        assert await waits.wait_deleted(session, "k", 60, None) == cli_errors.DONE
        assert stopped == ["k"]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("seconds", "only"),
    [(0, ""), (2, ""), (25, ""), (2, "/job-runs/"), (math.inf, "/v1/namespaces None")],
)
@pytest.mark.parametrize("state", ["succeeded", "lost"])
async def test_a_run_is_lost_only_if_the_leader_does_not_know_it(
    cluster, paging, state, seconds, only
):
    executor = worker(cluster, Proxy(cluster))
    executor.job(cron="0 0 29 2 *", name="j")(AsyncMock())
    async with executor:
        await cluster.place({"k": "a"})
        await cluster.advance(5)
        run = await cluster.operator().run_job("t", "j", "k")
        if state == "lost":
            await cluster.elect()
        paging.respond(page(404), seconds, only=only)
        operator = cluster.operator(transport=paging)
        assert (await operator.wait_job_run("t", run, timeout_s=60)).state == state


async def test_a_watch_outlasts_a_lost_route_but_not_its_namespace(cluster, paging):
    operator = cluster.operator(transport=paging)
    async with contextlib.aclosing(operator.watch_events("t")) as pages, asyncio.timeout(300):
        await cluster.operator().pause_balance("t", reason="test")
        await anext(pages)
        await cluster.operator().resume_balance("t")
        paging.respond(page(404), 30)
        assert (await anext(pages)).events
        await cluster.operator().delete_namespace("t")
        with pytest.raises(errors.NotFound, match="namespace_not_found"):
            await anext(pages)


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["fixed", "open"])
async def test_a_list_reports_a_key_that_cannot_exist_but_no_lost_route(
    cluster, paging, kind, caplog
):
    await cluster.operator().create_namespace(
        "u", kind=kind, shard_count=1 if kind == "fixed" else None
    )
    keys = ["0"]
    async with worker(cluster, paging, namespace="u", keys=lambda: keys):
        await cluster.advance(30)
        if kind == "open":
            paging.respond(page(404), 90, only="/routing")
            await cluster.advance(30)
            paging.respond(page(404), 60)
        keys.append("acme")
        await cluster.advance(50)
    is_reported = re.search("'acme' is not created.*error page.*open namespace", caplog.text)
    assert bool(is_reported) == (kind == "fixed")


@pytest.mark.parametrize(
    ("status", "hints"),
    [
        (200, {"path prefix"}),
        (404, {"path prefix", "error pages", "does not exist"}),
        (409, {"path prefix", "error pages"}),
        (413, {"request bodies"}),
        (503, set()),
    ],
)
async def test_the_hint_fits_the_status(cluster, proxy, status, hints):
    proxy.respond(page(status))
    with pytest.raises(errors.Unavailable) as raised:
        await cluster.operator(transport=proxy).namespace("t")
    line = cli_errors.format_error("namespace show", raised.value)
    known = ("path prefix", "error pages", "does not exist", "request bodies")
    assert {hint for hint in known if hint in line} == hints


async def test_waits_and_joins_name_the_error_pages(cluster, paging, capsys, caplog):
    session = Session(Settings((cluster.url,), "t"), cluster.operator(transport=paging))
    assert await waits.wait_drained(session, "unknown", 30) == cli_errors.WAIT_TIMED_OUT
    assert capsys.readouterr().err.count("error pages") == 2  # at once, and at the timeout
    with pytest.raises(errors.TimedOut, match="error pages"):
        async with worker(cluster, paging, namespace="unknown", join_timeout_s=5):
            pass
    assert "error pages" in caplog.text
