"""Whoever may route in a namespace may call there, and nobody else."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from coordinator.core.rules import call_keys as rule
from shard_coordinator import (
    Executor,
    Forbidden,
    Method,
    Router,
    SqlStore,
    TimedOut,
    Unauthenticated,
    errors,
)
from shard_coordinator.link import in_process
from shard_coordinator.link.addresses import WorkerAddress
from shard_coordinator.link.identity import Credentials
from shard_coordinator.routing.call_keys import CallKeys
from shard_coordinator.routing.call_links import CallLinks
from shard_coordinator.wire.call_tickets import digest_of
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.claim_window import close_claim_window
from tests.client.calls.fleet import Work, work
from tests.ports import free_port
from tests.waiting import until

echo = Method[str, str]("echo")
NAMESPACES = """
[namespaces.mine]
kind = "fixed"
shard_count = 1
policy.initial_hold_s = 0
"""


@pytest.fixture
async def secured(tmp_path):
    """A node with tokens, and an executor that its routers reach only over TLS."""
    tokens = write_tokens_file(
        tmp_path,
        **{role: {"role": role} for role in ("executor", "router", "worker", "operator", "viewer")},
    )
    [settings] = cluster_settings(extra_toml=tokens.settings_toml + NAMESPACES)
    async with running_nodes(settings) as (node,):
        await close_claim_window([node], "mine")
        executor, received = (
            Executor(settings.api_url, namespace="mine", token=tokens["executor"]),
            [],
        )

        @executor.serve(echo)
        async def handle(_shard, text):
            received.append(text)
            return text

        def router(label, **options):
            return Router(settings.api_url, namespace="mine", token=tokens[label], **options)

        async with executor:
            address = executor._profile.call_address
            in_process.listeners[address].close()
            yield SimpleNamespace(
                node=node,
                url=settings.api_url,
                executor=executor,
                tokens=tokens,
                router=router,
                address=address,
                received=received,
            )


@pytest.mark.parametrize("role", ["router", "worker", "operator"])
async def test_a_role_that_may_route_may_call(secured, role):
    async with secured.router(role) as router:
        assert await router.ask("0", echo, "hello") == "hello"


async def test_an_executor_with_once_starts_only_if_it_may_route(secured, tmp_path):
    def executor(role):
        url, state = secured.url, SqlStore(f"sqlite:///{tmp_path}/state.db")
        executor = Executor(url, namespace="mine", state=state, token=secured.tokens[role])
        executor.serve(Method[None, None]("once", once=True))(lambda _shard, _request: None)
        return executor

    with pytest.raises(Forbidden, match="worker role"):
        await executor("executor").__aenter__()
    async with executor("worker") as worker:
        assert worker.status == "active"


@pytest.mark.parametrize("role", ["viewer", "executor"])
async def test_any_other_role_may_not(secured, role):
    async with secured.router(role) as router:
        with pytest.raises(Forbidden):
            await router.ask("0", echo, "hello")
    assert not secured.received


@pytest.mark.parametrize("kind", ["none", "guess", "digest", "of another executor", "the key"])
async def test_only_this_executors_own_ticket_opens_a_link(secured, kind):
    async with secured.router("router") as router:
        await router.ask("0", echo, "hello")
        keys, [port] = router._call_keys, router.executors().values()
        secrets = secured.node.store.state.namespaces["mine"].info.call_keys.keys
    proof = {
        "none": "",
        "guess": "0" * 64,
        "digest": digest_of(keys.tickets(port.call_address)),
        "of another executor": keys.tickets(Credentials().address("127.0.0.1", 1)),
        "the key": secrets[0],
    }[kind]
    links = CallLinks(
        SimpleNamespace(tickets=lambda _: proof, note_refusal=str, explain_refusal=str)
    )
    with pytest.raises(errors.Misdirected, match="no valid key"):
        await links.link(secured.address, "")
    await links.close()


async def is_denied(router):
    await router._call_keys._fetch()
    return router._call_keys._denial is not None


@pytest.mark.heavy
async def test_a_revoked_token_loses_its_open_link_and_a_valid_one_keeps_its_own(
    secured, monkeypatch
):
    async with secured.router("router") as revoked, secured.router("worker") as valid:
        for router in (revoked, valid):
            await router.ask("0", echo, "before")
        secured.tokens.revoke("router")
        secured.node.reload()
        await until(lambda: is_denied(revoked))
        assert await revoked.ask("0", echo, "until the key ends")
        state = secured.node.store.state.namespaces["mine"]
        [first], heartbeats = state.info.call_keys.keys, secured.executor._components.heartbeats
        with monkeypatch.context() as patch:
            patch.setattr(rule, "RENEW_EVERY_MS", 1)
            await until(lambda: heartbeats.send_now() or first not in state.info.call_keys.keys)
        links = revoked._asker._links
        await until(lambda: heartbeats.send_now() or not links.open_link(secured.address))
        with pytest.raises((Unauthenticated, TimedOut)):  # the node may throttle the bad token
            await revoked.ask("0", echo, "revoked", timeout_s=2)
        assert await valid.ask("0", echo, "valid") == "valid"
    assert "revoked" not in secured.received


async def test_a_process_that_reuses_the_port_is_sent_nothing():
    received = []

    async def accept(reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            received.append(await reader.read())

    context = Credentials().server_context()
    async with await asyncio.start_server(accept, "127.0.0.1", 0, ssl=context) as server:
        address = Credentials().address("127.0.0.1", server.sockets[0].getsockname()[1])
        links = CallLinks(SimpleNamespace(tickets=lambda _: "ticket"))
        with pytest.raises(errors.Misdirected, match="another process"):
            await links.link(address, "")
        await links.close()
    assert not any(received)


async def test_no_secret_is_in_the_table_file_a_log_line_or_a_repr(secured, tmp_path, caplog):
    caplog.set_level("DEBUG")
    async with secured.router("router", table_file=tmp_path / "table") as router:
        await router.ask("0", echo, "hello")
        keys = router._call_keys
        secrets = [*keys._keys, *keys.tickets(secured.address).split()]
        shown = repr([vars(router), vars(keys), router.executors(), keys.tickets(secured.address)])
    shown += (tmp_path / "table").read_text() + caplog.text
    assert secured.address in shown
    assert not [secret for secret in secrets if secret in shown]


@pytest.mark.asyncio(loop_scope="session")
async def test_the_environment_sets_the_port_and_the_advertised_host(
    cluster, namespace, monkeypatch
):
    monkeypatch.setenv("SHARDCTL_PEER_PORT", str(port := free_port()))
    monkeypatch.setenv("SHARDCTL_PEER_HOST", "127.0.0.1")
    monkeypatch.setenv("SHARDCTL_ADVERTISE_HOST", "localhost")
    executor = Executor(cluster.endpoints, namespace=namespace)
    executor.serve(echo)(lambda _shard, text: text)
    async with executor:
        address = WorkerAddress.parse(executor._profile.call_address)
    assert (address.host, address.port) == ("localhost", port)


# In virtual time


@pytest.mark.long
async def test_an_open_link_lasts_through_renewals_without_a_rejected_call(fleet, monkeypatch):
    await fleet.add("a")
    await fleet.router.ask("x", work, Work())
    monkeypatch.setattr(CallKeys, "note_refusal", lambda _: pytest.fail("a ticket was refused"))
    info, keys = fleet.cluster._node.state.namespaces["test"], set()
    long = fleet.start("x", Work(1, 1500), timeout_s=2000)
    while not long.done():
        keys.update(info.info.call_keys.keys)
        assert await fleet.start("x", Work(), timeout_s=0.1) == "a"
        await asyncio.sleep(60)
    assert (await long, len(keys)) == ("a", 3)


@pytest.mark.long
async def test_a_router_that_gets_no_more_keys_loses_its_access_within_30_minutes(fleet):
    await fleet.add("a")
    busy = fleet.start("x", Work(1, 3000), timeout_s=4000)  # so that the link is never idle
    await fleet.cluster.until(lambda: fleet.begun)
    fleet.router._call_keys._task.cancel()
    await fleet.cluster.advance(9 * 60)
    assert await fleet.start("x", Work()) == "a"
    await fleet.cluster.advance(12 * 60)
    error = await fleet.start("x", Work(2), timeout_s=1)
    assert (type(error), "no valid key" in str(error), fleet.begun[2]) == (TimedOut, True, 0)
    busy.cancel()


@pytest.mark.long
async def test_a_routers_first_call_works_late_in_an_outage_of_the_nodes(fleet):
    await fleet.cluster.operator().change_policy("test", {"on_lease_loss": "continue"})
    await fleet.add("a")
    await fleet.cluster.place({"x": "a"})
    async with fleet.cluster.router() as router:
        await router.ready()
        fleet.cluster.down()
        await fleet.cluster.advance(21 * 60)
        assert await router.ask("x", work, Work()) == "a"
        fleet.cluster.up()
        await fleet.cluster.advance(5)
        assert await router.ask("x", work, Work()) == "a"


async def test_calls_go_on_after_the_cluster_has_lost_its_keys(fleet):
    await fleet.add("a")
    await fleet.router.ask("x", work, Work())
    await fleet.cluster.forget()
    for _ in range(20):
        assert await fleet.start("x", Work(), timeout_s=2) == "a"
        await fleet.cluster.advance(1)
