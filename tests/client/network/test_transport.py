"""The default transport on real sockets: name lookups, slow handshakes and idle connections."""

import asyncio
import contextlib
import random
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop

from shard_coordinator import errors
from shard_coordinator.network import address_choice, calls, connector, discovery, host_names, race
from shard_coordinator.network import transport as transport_module
from shard_coordinator.network.connection import Connection
from shard_coordinator.network.discovery import cluster_hash
from shard_coordinator.network.endpoints import Endpoints
from shard_coordinator.network.host_names import host_name
from shard_coordinator.network.transport import AiohttpTransport, Response, TransportFailed
from tests.clock import idle_time
from tests.faulty_servers import dying_server
from tests.system.proxies import make_certificate
from tests.waiting import PATIENCE_S, until


class Dns:
    """Replaces the system's resolver. Every name has the addresses in `ips`."""

    def __init__(self):
        self.ips = ["127.0.0.1"]
        self.names = []
        self.quick = set()  # the names that ignore `may_respond`
        self.may_respond = threading.Event()
        self.may_respond.set()

    def getaddrinfo(self, host, port, *_, **__):
        ips = self.ips
        self.names.append(host)
        if host not in self.quick:
            self.may_respond.wait()
        if not ips:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port)) for ip in ips]


class Server:
    """Responds with `status` and `body`, and advertises `members`."""

    def __init__(self, tls):
        self.tls = tls
        self.status = 200
        self.url = self.members = self.headers = self.body = ""
        self.requests = []  # the number of the connection, and the head
        self.accepted = self.closed = 0
        self.dropped = 0  # the first so many connections get no more responses
        self.may_shake_hands = asyncio.Event()
        self.tasks = []

    def accept(self, reader, writer):
        self.accepted += 1
        self.tasks.append(asyncio.create_task(self.serve(self.accepted, reader, writer)))

    async def serve(self, number, reader, writer):
        with contextlib.suppress(OSError, EOFError), contextlib.ExitStack() as stack:
            stack.callback(writer.transport.abort)
            if self.tls:
                await self.may_shake_hands.wait()
                await writer.start_tls(self.tls)
            while head := await reader.readuntil(b"\r\n\r\n"):
                self.requests.append((number, head))
                if number > self.dropped:
                    headers = f"{self.headers}X-Members: {self.members}\r\n"
                    content = f"Content-Length: {len(self.body)}\r\n\r\n{self.body}"
                    writer.write(f"HTTP/1.1 {self.status} -\r\n{headers}{content}".encode())
        self.closed += 1


@contextlib.asynccontextmanager
async def running_server(name, tls=None, ip="127.0.0.1", port=0):
    server = Server(tls)
    async with await asyncio.start_server(server.accept, ip, port) as listening:
        server.port = listening.sockets[0].getsockname()[1]
        server.url = f"{'https' if tls else 'http'}://{name}.example:{server.port}"
        try:
            yield server
        finally:
            for task in server.tasks:
                task.cancel()
            await asyncio.gather(*server.tasks, return_exceptions=True)


@pytest.fixture(autouse=True)
def dns(monkeypatch):
    fake = Dns()
    monkeypatch.setattr(socket, "getaddrinfo", fake.getaddrinfo)
    monkeypatch.setattr(host_names, "FRESH_S", 0.0)
    monkeypatch.setattr(transport_module, "CONNECT_TIMEOUT_S", PATIENCE_S)
    host_name.cache_clear()
    yield fake
    fake.may_respond.set()
    host_name.cache_clear()


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tls")
    make_certificate(folder)
    return folder


@pytest.fixture
def server_tls(certificates):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "proxy.pem", certificates / "proxy.pem.key")
    return context


@pytest.fixture
async def transport(certificates):
    opened = AiohttpTransport(ssl.create_default_context(cafile=certificates / "api-ca.pem"))
    yield opened
    await opened.close()


async def responds(transport, server, timeout_s=PATIENCE_S):
    try:
        await transport.request("GET", server.url, headers={}, body=None, timeout_s=timeout_s)
    except TransportFailed:
        return False
    return True


async def advertise(transport, members):
    async with running_server("n1") as first:
        first.members = members
        assert await responds(transport, first)


async def test_a_full_thread_pool_delays_no_request(transport):
    loop, is_done = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    async with running_server("n1") as server:
        loop.run_in_executor(None, is_done.wait)
        try:
            assert await responds(transport, server)
        finally:
            is_done.set()


def test_uvloop_connects_without_its_own_threads_for_lookups():
    class Loop(uvloop.Loop):
        async def getaddrinfo(self, *_, **__):
            raise AssertionError("this would wait behind the application's lookups")

    async def request():
        transport = AiohttpTransport()
        async with running_server("n1") as server, contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(transport.close)
            return await responds(transport, server)

    with asyncio.Runner(loop_factory=Loop) as runner:
        assert runner.run(request())


@pytest.mark.parametrize("fault", ["DNS fails", "DNS hangs", "no thread starts"])
async def test_a_member_is_first_used_at_its_last_known_address(transport, dns, monkeypatch, fault):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    async with running_server("n2") as second:
        await advertise(transport, f"http://[invalid, {second.url}")
        await until(lambda: "n2.example" in dns.names and host_name("n2.example")._lookup.done())
        with monkeypatch.context() as patch:
            dns.ips = []
            if fault == "DNS hangs":
                dns.may_respond.clear()
            if fault == "no thread starts":
                patch.setattr(threading.Thread, "start", refuse)
            assert await responds(transport, second)


async def test_retries_share_a_slow_lookup(transport, dns):
    async with running_server("n1") as server:
        dns.may_respond.clear()
        for _ in range(3):
            assert not await responds(transport, server, timeout_s=0.01)
        await until(lambda: dns.names)
        assert dns.names == ["n1.example"]
        dns.may_respond.set()
        assert await responds(transport, server)


async def test_a_name_is_followed_when_it_appears_and_when_it_moves(transport, dns):
    async with running_server("n1") as old:
        dns.ips = []
        with pytest.raises(TransportFailed, match=r"n1\.example.*name resolution") as raised:
            await transport.request("GET", old.url, headers={}, body=None, timeout_s=PATIENCE_S)
        assert not raised.value.was_sent
        dns.ips = ["127.0.0.1"]
        assert await responds(transport, old)
    async with running_server("n1", ip="127.0.0.2", port=old.port) as new:
        dns.ips = ["127.0.0.2"]
        await until(lambda: responds(transport, new))


async def test_a_retry_avoids_the_frozen_one_of_two_addresses(transport, dns):
    dns.ips = ["127.0.0.1", "127.0.0.2"]
    async with (
        running_server("n1") as frozen,
        running_server("n1", ip="127.0.0.2", port=frozen.port) as working,
    ):
        frozen.dropped = 1_000_000
        await until(lambda: responds(transport, working, timeout_s=0.2))


@pytest.mark.parametrize(("is_member", "handshakes"), [(True, 1), (False, 4)])
async def test_retries_share_a_slow_handshake_unless_a_balancer_may_choose_another_node(
    transport, server_tls, monkeypatch, is_member, handshakes
):
    monkeypatch.setattr(connector, "HANDSHAKE_MAX_S", 600.0)
    async with running_server("n2", server_tls) as slow:
        await advertise(transport, slow.url if is_member else "")
        with idle_time():
            for _ in range(3):
                assert not await responds(transport, slow, timeout_s=0.2)
        slow.may_shake_hands.set()
        assert await responds(transport, slow)
        assert slow.accepted == handshakes


async def test_a_handshake_that_hangs_is_given_up(transport, server_tls, monkeypatch):
    monkeypatch.setattr(connector, "HANDSHAKE_MAX_S", 0.1)
    monkeypatch.setattr(transport_module, "CONNECT_TIMEOUT_S", 0.02)
    async with running_server("n2", server_tls) as frozen:
        await advertise(transport, frozen.url)

        async def has_connected_again():
            with pytest.raises(TransportFailed) as raised:
                await transport.request("PUT", frozen.url, headers={}, body=b"", timeout_s=600)
            assert not raised.value.was_sent
            return frozen.accepted > 1

        await until(has_connected_again)


@pytest.mark.parametrize(("silent", "connections"), [([0, 0], 1), ([0, 1], 2)])
async def test_idle_connections_are_replaced_once_two_servers_are_silent(
    transport, silent, connections
):
    async with running_server("n1") as a, running_server("n2") as b, running_server("n3") as last:
        for server in (a, b, last):
            assert await responds(transport, server)
        a.dropped = b.dropped = 2
        with idle_time():
            for index in silent:
                assert not await responds(transport, (a, b)[index], timeout_s=0.05)
        assert await responds(transport, last)
        assert last.accepted == connections


async def test_the_connections_of_a_burst_are_reused_and_later_closed(transport, monkeypatch):
    async with running_server("n1") as server:
        for _ in range(2):
            assert all(await asyncio.gather(*(responds(transport, server) for _ in range(10))))
        assert (server.accepted, server.closed) == (10, 0)
        monkeypatch.setattr(connector, "BURST_S", 0.0)
        assert await responds(transport, server)
        await until(lambda: server.closed == 8)


@pytest.mark.parametrize("timeout_s", [0.0, -1.0])
async def test_a_timeout_that_is_already_spent_ends_the_request(transport, timeout_s):
    async with running_server("n1") as server:
        server.dropped = 1
        request = asyncio.create_task(responds(transport, server, timeout_s))
        await until(request.done)
        assert not request.result()


@pytest.mark.parametrize(
    "leaderless",
    [
        "X-Cluster-Id: c\r\nX-Leader-Contact-Seconds: 9\r\n",
        "X-Leader-Contact-Seconds: Infinity\r\n",
    ],
    ids=["cut off", "restarted"],
)
async def test_one_name_for_all_nodes_leads_past_a_node_without_a_leader(
    transport, dns, leaderless, monkeypatch
):
    dns.ips = ["127.0.0.1", "127.0.0.2"]
    async with (
        running_server("all") as cut_off,
        running_server("all", ip="127.0.0.2", port=cut_off.port) as healthy,
    ):
        cut_off.headers, healthy.headers = leaderless, "X-Cluster-Id: c\r\n"
        for _ in range(10):
            assert await responds(transport, cut_off)
        assert (len(cut_off.requests), len(healthy.requests)) == (1, 9)

        healthy.headers = leaderless  # a whole outage must not cost a handshake per retry
        for _ in range(20):
            assert await responds(transport, cut_off)
        assert cut_off.accepted + healthy.accepted == 2 + connector.RECONNECTS_MAX

        cut_off.headers, cut_off.requests = "X-Cluster-Id: c\r\n", []  # only this node recovers
        monkeypatch.setattr(connector, "RECONNECT_EVERY_S", 0.0)
        for _ in range(3):
            assert await responds(transport, cut_off)
        assert len(cut_off.requests) == 2


async def test_a_long_poll_opens_its_own_connection_and_leaves_the_spare(transport, server_tls):
    async with running_server("n1", server_tls) as server:
        server.may_shake_hands.set()
        server.members = f"{server.url}, https://n2.example:{server.port}"
        server.headers = f"X-Cluster-Id: c\r\nX-Cluster-Hash: {cluster_hash('c')}\r\n"
        server.headers += f"X-Leader: https://n2.example:{server.port}\r\n"
        poll = calls.routing("jobs", after="c:1", wait_s=5.0)
        async with Connection(server.url, transport=transport) as connection:
            await connection.once(calls.cluster(), timeout_s=PATIENCE_S)
            connection.keep_spares(2.0)
            for _ in range(3):
                await connection.once(poll, timeout_s=PATIENCE_S)
        assert [number for number, head in server.requests if b"wait=" in head][:1] == [2]
        assert (server.accepted, len(server.requests)) == (2, 5)


NODE = "X-Cluster-Id: c\r\n"
CHANGE = calls.Call(
    method="DELETE",
    path="/v1/namespaces/jobs",
    answer=type(None),
    needs_leader=True,
    is_mutation=True,
)


class FirstEndpoint(random.Random):
    def randrange(self, *_):
        return 0


@contextlib.asynccontextmanager
async def two_proxies():
    """The first, at 127.0.0.1, reaches no node."""
    async with (
        running_server("all") as failing,
        running_server("all", ip="127.0.0.2", port=failing.port) as working,
    ):
        failing.status, working.headers = 503, NODE
        yield failing, working


@pytest.mark.parametrize("status", [200, 403, 404, 502, 503, 504])
@pytest.mark.parametrize("ips", [["127.0.0.2"], ["127.0.0.1", "127.0.0.2"]], ids=["moved", "both"])
async def test_a_proxy_without_nodes_is_left(transport, dns, monkeypatch, status, ips):
    monkeypatch.setattr(address_choice, "PROXY_GRACE_S", 0.0)
    monkeypatch.setattr(address_choice, "_GRACE_RATIO", 0.0)
    async with two_proxies() as (failing, working):
        failing.status = status
        assert all(await asyncio.gather(*(responds(transport, failing) for _ in range(2))))
        dns.ips = ips
        for _ in range(1000):
            assert await responds(transport, failing)
            if working.requests:
                break
            await asyncio.sleep(0.01)
        assert working.requests
        failing.requests.clear()
        assert all(await asyncio.gather(*(responds(transport, failing) for _ in range(4))))
        assert not failing.requests


@pytest.mark.parametrize(
    ("addresses", "status", "headers", "grace_s"),
    [
        pytest.param(1, 503, "", 0, id="the only proxy"),
        pytest.param(2, 503, "", 600, id="an election"),
        pytest.param(2, 503, NODE, 0, id="a node's own error"),
        pytest.param(2, 503, "X-Cluster-Hash: h\r\n", 0, id="a node that is not ready"),
        pytest.param(2, 401, "", 0, id="a wrong token"),
    ],
)
async def test_other_errors_keep_the_connection(
    transport, dns, monkeypatch, *, addresses, status, headers, grace_s
):
    monkeypatch.setattr(address_choice, "PROXY_GRACE_S", grace_s)
    dns.ips = ["127.0.0.1", "127.0.0.2"][:addresses]
    async with two_proxies() as (first, second):
        first.status, first.headers = status, headers
        first.body = '{"reason": "unauthenticated"}' if status == 401 else ""
        for _ in range(5):
            assert await responds(transport, first)
        assert (first.accepted, second.accepted) == (1, 0)


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("connect_s", [0.02, 600])
async def test_a_lookup_that_hangs_is_named_and_leaves_no_doubt_about_a_change(
    transport, dns, monkeypatch, scheme, connect_s
):
    monkeypatch.setattr(transport_module, "CONNECT_TIMEOUT_S", connect_s)
    dns.ips = []
    dns.may_respond.clear()
    async with Connection(f"{scheme}://n1.example", transport=transport) as connection:
        with idle_time(), pytest.raises(errors.Unavailable) as raised:
            await connection.send(CHANGE, timeout_s=0.1)
    assert "the DNS lookup of n1.example got no response" in str(raised.value)
    assert not isinstance(raised.value, errors.OutcomeUnknown)


async def test_a_change_that_was_sent_during_a_dns_outage_may_have_been_applied(transport, dns):
    async with running_server("n1") as server, Connection(server.url, transport=transport) as kit:
        assert await responds(transport, server)
        dns.may_respond.clear()
        host_name("n1.example").refresh()
        server.dropped = 1_000_000
        with idle_time(), pytest.raises(errors.Unavailable) as raised:
            await kit.send(CHANGE, timeout_s=0.1)
    assert isinstance(raised.value, errors.OutcomeUnknown)
    assert "DNS" not in str(raised.value)


@pytest.mark.parametrize("fault", ["none", "lookup", "handshake", "response", "proxy", "no route"])
async def test_the_first_attempt_goes_to_an_endpoint_that_responds(
    transport, dns, server_tls, monkeypatch, fault
):
    monkeypatch.setattr(discovery, "_MEMBER_PROBE_S", 600.0)
    monkeypatch.setattr(discovery, "_PROBE_MAX_S", 600.0)
    async with running_server("n1", server_tls) as first, running_server("n3") as last:
        dns.may_respond.clear()
        dns.quick = {"n3.example"} if fault == "lookup" else {"n1.example", "n3.example"}
        if fault != "handshake":
            first.may_shake_hands.set()
        if fault == "none":
            monkeypatch.setattr(race, "HEAD_START_S", 600.0)
        first.dropped = 1_000_000 if fault == "response" else 0
        first.status, last.status = {"proxy": 503, "no route": 404}.get(fault, 204), 204
        urls = [first.url, f"http://hangs.example:{first.port}", last.url]
        async with Connection(urls, "secret", transport=transport, rng=FirstEndpoint()) as kit:
            for _ in range(2):
                await kit.once(CHANGE, timeout_s=PATIENCE_S)
        used, other = (first, last) if fault == "none" else (last, first)
        assert [head.split()[0] for _, head in used.requests] == [b"GET", b"DELETE", b"DELETE"]
        assert not any(b"secret" in head for _, head in other.requests)
        assert (used.accepted, last.accepted) == (1, fault != "none")


@pytest.mark.parametrize(("rejects", "chosen"), [(False, "http://n1"), (True, "http://n2")])
@pytest.mark.usefixtures("virtual_time")
async def test_silent_probes_leave_an_attempt_most_of_its_time(rejects, chosen):
    """With `rejects`, the second endpoint is a proxy that does not allow `/livez`."""

    class Slow(AiohttpTransport):
        async def request(self, _method, url, **_):
            if not (rejects and "n2" in url):
                await asyncio.Event().wait()
            return Response(404, {"server": "proxy"}, b"no route")

    endpoints = Endpoints(["http://n1", "http://n2"], FirstEndpoint())
    finder = discovery.Discovery(endpoints, Slow(), asyncio.get_running_loop().time)
    assert await finder.choose(2.5, needs_leader=True) == (chosen, pytest.approx(2.0))
    await finder.close()


async def test_a_follower_forwards_while_the_lookup_of_the_leader_hangs(transport, dns):
    async with running_server("n1") as follower:
        dns.quick = {"n1.example"}
        dns.may_respond.clear()
        urls = [follower.url, f"http://n2.example:{follower.port}"]
        follower.members, follower.headers = ", ".join(urls), f"{NODE}X-Leader: {urls[1]}\r\n"
        async with Connection(urls, transport=transport, rng=FirstEndpoint()) as connection:
            for _ in range(2):
                assert (await connection.once(CHANGE, timeout_s=PATIENCE_S)).status == 200


async def test_a_failover_does_not_wait_for_the_probe_of_a_further_node(transport, monkeypatch):
    for limit in ("_PROBE_MAX_S", "_MEMBER_PROBE_S"):
        monkeypatch.setattr(discovery, limit, 600.0)
    async with running_server("n1") as a, running_server("n2") as b, running_server("n3") as c:
        a.members = f"{a.url}, {b.url}, {c.url}"
        a.headers = f"{NODE}X-Leader: {a.url}\r\n"
        b.headers, c.dropped = f"X-Cluster-Hash: {cluster_hash('c')}\r\n", 1_000_000
        async with Connection(a.url, transport=transport) as connection:
            await connection.once(calls.cluster(), timeout_s=PATIENCE_S)
            connection._endpoints.read_from(b.url)
            await asyncio.wait_for(connection.once(calls.cluster(), timeout_s=3000), PATIENCE_S)
        assert len(b.requests) == 2


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
async def test_a_change_whose_node_dies_before_its_response_may_have_been_applied(method):
    requests = []
    async with dying_server(requests) as url, Connection(url) as kit:
        with pytest.raises(errors.OutcomeUnknown), idle_time():
            await kit.send(calls.mutation(method, "/v1/x", type(None)), timeout_s=0.2)
    assert requests == [method]
