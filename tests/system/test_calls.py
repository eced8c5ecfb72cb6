"""Typed calls go through planned changes and faults, with three nodes, TLS, tokens and PostgreSQL.

Each call has a number. Its outcome is compared with the handlers' own record and with the database.
"""

import asyncio
import contextlib
import itertools
import json
import signal
import sys
from collections import Counter, defaultdict
from functools import partial
from typing import NamedTuple

import psycopg
import pytest

from shard_coordinator import CallFailed, Operator, OutcomeUnknown, Router, ShardCoordinatorError
from tests.client.fencing.servers import postgresql
from tests.ports import free_ports
from tests.rig.deployed_nodes import DeployedNodes
from tests.rig.link import Link
from tests.system import call_worker
from tests.system.call_worker import NAMESPACE, Note, Noted, RefusedError, note
from tests.waiting import until

KEYS = [str(number) for number in range(12)]
PATIENCE_S = 120.0  # for each step, and for most calls
HURRY_S = 1.0  # the deadline of the other calls
wait_until = partial(until, within_s=PATIENCE_S)


class Call(NamedTuple):
    step: str
    key: str
    request: Note
    timeout_s: float
    outcome: Noted | Exception


class Fleet:
    """Workers, each behind a relay that can stop passing its calls."""

    def __init__(self, folder, processes, nodes, operator, router, database_url, stack):  # noqa: PLR0917
        self.folder, self.processes, self.nodes = folder, processes, nodes
        self.operator, self.router, self.database_url = operator, router, database_url
        self.stack, self.relays, self.ports = stack, {}, {}
        self.calls, self.step, self.numbers = [], "", itertools.count(1)

    async def start(self, name):
        """Start a worker, on its earlier ports if it has any, and wait until it has joined."""
        if name not in self.ports:
            port, public_port = self.ports[name] = free_ports(2)
            relay = self.relays[name] = Link(port)
            server = await asyncio.start_server(partial(pass_on, relay), "127.0.0.1", public_port)
            self.stack.callback(server.close)
            self.stack.callback(relay.refuse)
        settings = {
            "ENDPOINTS": ",".join(self.nodes.urls),
            "CA_FILE": self.nodes.ca_file,
            "TOKEN_FILE": self.nodes.token_file("executor"),
            "PEER_HOST": "127.0.0.1",
            "PEER_PORT": self.ports[name][0],
            "ADVERTISE_PORT": self.ports[name][1],
        }
        command = ["/usr/bin/env", *(f"SHARDCTL_{key}={value}" for key, value in settings.items())]
        command += [f"TMPDIR={self.folder}", sys.executable, "-m", call_worker.__name__]
        command += [str(self.folder), name, self.database_url, self.nodes.token_file("router")]
        await self.processes.start(name, command)

        async def has_joined():
            views = await self.operator.executors(NAMESPACE)
            return any(view.executor == name and not view.leaving for view in views)

        await wait_until(has_joined)

    async def stop(self, name):
        self.processes.send_signal(name, signal.SIGTERM)
        assert await asyncio.wait_for(self.processes.running[name].wait(), PATIENCE_S) == 0
        await self.processes.kill(name)  # only forgets it

    def keys_of(self, name):
        return [key for key in KEYS if (owner := self.router.owner(key)) and owner.executor == name]

    async def give_keys_to(self, name):
        """Move some keys to the worker, and wait until it answers for them."""
        for key in KEYS[:4]:
            while key not in self.keys_of(name):
                with contextlib.suppress(ShardCoordinatorError):  # it is still moving
                    await self.operator.move_shard(NAMESPACE, key, name, reason="test")
                await asyncio.sleep(0.3)
        await self.until_all_keys_answer()

    async def until_all_keys_answer(self):
        first, seen = next(self.numbers), len(self.calls)

        def answered_keys():
            later = (call for call in self.calls[seen:] if call.request.number > first)
            return {call.key for call in later if isinstance(call.outcome, Noted)}

        await wait_until(lambda: answered_keys() == set(KEYS))

    def new_request(self):
        number = next(self.numbers)
        then = KEYS[number // 7 % len(KEYS)] if number % 7 == 0 else None
        return Note(number, number % 11 == 0, then, bytes(100_000 if number % 13 == 0 else 0))

    async def ask(self, key, timeout_s):
        step, request = self.step, self.new_request()
        try:
            outcome = await self.router.ask(key, note, request, timeout_s=timeout_s)
        except (ShardCoordinatorError, RefusedError) as error:
            outcome = error
        self.calls.append(Call(step, key, request, timeout_s, outcome))

    async def ask_many(self):
        step, requests = self.step, {key: self.new_request() for key in KEYS}
        results = await self.router.ask_many(requests, note, timeout_s=PATIENCE_S)
        assert sorted([*results.values, *results.errors]) == sorted(KEYS)
        for key, outcome in (results.values | results.errors).items():
            self.calls.append(Call(step, key, requests[key], PATIENCE_S, outcome))

    @contextlib.asynccontextmanager
    async def calling(self, step):
        """Make calls during the block and until all keys answer. Then wait for their outcomes."""

        async def keep_calling():
            while True:
                tasks.create_task(self.ask_many())
                for key, timeout_s in itertools.product(KEYS, (PATIENCE_S, HURRY_S)):
                    tasks.create_task(self.ask(key, timeout_s))
                    await asyncio.sleep(0.02)

        self.step = step
        async with asyncio.timeout(3 * PATIENCE_S), asyncio.TaskGroup() as tasks:
            caller = tasks.create_task(keep_calling())
            await self.until_all_keys_answer()
            yield
            await self.until_all_keys_answer()
            caller.cancel()


async def pass_on(relay, reader, writer):
    with contextlib.suppress(OSError), contextlib.closing(writer):  # the worker may be down
        await relay.relay(reader, writer)


@pytest.fixture
async def fleet(tmp_path, processes):
    async with contextlib.AsyncExitStack() as stack:
        login = stack.enter_context(postgresql())
        url = "postgresql://{user}:{password}@{host}:{port}/fence".format_map(login)
        nodes = DeployedNodes(tmp_path, processes)
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()

        def access(role):
            return {"tls": nodes.tls, "token_file": nodes.token_file(role)}

        operator = Operator(nodes.urls, timeout_s=60, **access("operator"))
        await stack.enter_async_context(operator)
        policy = {"initial_hold_s": 0.0, "balancer": {"mode": "off"}}
        await operator.create_namespace(
            NAMESPACE, kind="fixed", shard_count=len(KEYS), policy=policy
        )
        router = Router(nodes.urls, namespace=NAMESPACE, **access("router"))
        await stack.enter_async_context(router)
        yield Fleet(tmp_path, processes, nodes, operator, router, url, stack)


async def add_a_worker(fleet):
    await fleet.start("c")
    await fleet.give_keys_to("c")


async def restart_all_workers(fleet):
    for name in "abc":
        await fleet.give_keys_to(name)
        await fleet.stop(name)
        await fleet.start(name)


async def kill_the_leader(fleet):
    leader = await fleet.nodes.wait_for_leader()
    await fleet.nodes.kill(leader)
    assert await fleet.nodes.wait_for_leader() != leader
    await fleet.give_keys_to("a")
    await fleet.nodes.start(leader)


async def kill_a_worker(fleet):
    await fleet.give_keys_to("a")
    await fleet.processes.kill("a")
    await fleet.start("a")


async def freeze_a_worker(fleet):
    """It wakes up after its lease, with calls in its socket that it must not run."""
    await fleet.give_keys_to("b")
    fleet.processes.send_signal("b", signal.SIGSTOP)
    await wait_until(lambda: not fleet.keys_of("b"))
    await fleet.until_all_keys_answer()
    fleet.processes.send_signal("b", signal.SIGCONT)
    await fleet.give_keys_to("b")


async def lose_a_machine(fleet):
    """No connection is closed, and new ones get no response."""
    await fleet.give_keys_to("c")
    fleet.relays["c"].drop()
    fleet.processes.send_signal("c", signal.SIGSTOP)
    await wait_until(lambda: not fleet.keys_of("c"))


HARMLESS = (add_a_worker, restart_all_workers, kill_the_leader)
HARMFUL = (kill_a_worker, freeze_a_worker, lose_a_machine)


def is_true(call, begun, saved):
    number, outcome = call.request.number, call.outcome
    runs, saves = begun[number], saved[call.key].count(number)
    if isinstance(outcome, Noted):
        is_passed_on = call.request.then is None or -number in saved[call.request.then]
        is_its_own = (outcome.key, outcome.number) == (call.key, number)
        return (runs, saves) == (1, 1) and is_passed_on and is_its_own
    if isinstance(outcome, RefusedError):
        return (runs, saves) == (1, 0) and outcome.args == (number,)
    if isinstance(outcome, CallFailed):
        return saves <= runs == 1
    if isinstance(outcome, OutcomeUnknown):
        return saves <= runs <= 1
    return (runs, saves) == (0, 0)


@pytest.mark.timeout(1200)
async def test_every_outcome_is_true(fleet):
    for name in "ab":
        await fleet.start(name)
    await wait_until(lambda: all(map(fleet.router.owner, KEYS)))  # a new cluster waits for claims
    for step in (*HARMLESS, *HARMFUL):
        async with fleet.calling(step.__name__):
            await step(fleet)
    await fleet.processes.kill_all()  # so an answered change is in the database already, or lost

    begun = Counter(map(int, (fleet.folder / "begun").read_text().split()))
    with psycopg.connect(fleet.database_url) as database:
        rows = database.execute("SELECT state_key, value FROM shard_state")
        saved = defaultdict(list, {key: json.loads(value) for key, value in rows})
    assert [number for number, runs in begun.items() if runs > 1] == []
    assert [call for call in fleet.calls if not is_true(call, begun, saved)] == []

    failed = [call for call in fleet.calls if isinstance(call.outcome, ShardCoordinatorError)]
    patient = [call for call in failed if call.timeout_s == PATIENCE_S]
    harmless = {step.__name__ for step in HARMLESS}
    assert [call for call in patient if call.step in harmless] == []
    # A call that has certainly not begun waits for the next owner.
    assert [c for c in patient if not isinstance(c.outcome, OutcomeUnknown | CallFailed)] == []
    for step in freeze_a_worker, lose_a_machine:  # both kinds of error were put to the test
        errors = [call.outcome for call in failed if call.step == step.__name__]
        assert {isinstance(error, OutcomeUnknown) for error in errors} == {True, False}
    for name in "abc":
        assert "never retrieved" not in (fleet.folder / f"{name}.log").read_text()
