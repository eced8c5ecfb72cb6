"""The examples of the README and of the guides to workers lose nothing that they have confirmed."""

import asyncio
import contextlib
import itertools
import json
import re
import types

import psycopg
import pytest

from shard_coordinator import Executor, Method, Misdirected, SqlStore, Unavailable, shard_for
from shard_coordinator.fencing import SqlFence
from tests.docs.copied.site import KEY, NotConfirmedError, SqliteFile, in_background
from tests.docs.pages import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
DAY_S = 86_400


async def until_answered(ask):
    """Repeat a call that has an ID."""
    while True:
        with contextlib.suppress(Unavailable):
            return await ask()
        await asyncio.sleep(1)


async def test_the_readmes_counter(site):
    router, hosts = await site.open("tenants"), iter("abcd")
    add = site.run("README.md", "counter.py")["add"]
    ledger = await site.live_through_faults(
        ["tenants"],
        lambda: site.enter(in_background(site.run("README.md", "counter.py")["main"](next(hosts)))),
        lambda _: router.ask(KEY, add, 1),
    )
    ledger.check_count(site.saved()["total"])


async def test_the_accounts(site):
    page, router = "docs/workers/serving.md", await site.open("accounts")
    shared = site.run(page, "methods")
    ledger = await site.live_through_faults(
        ["accounts"],
        lambda: site.enter(site.run(page, "owner", **shared)["executor"]),
        lambda _: router.ask(KEY, shared["deposit"], shared["Deposit"](1)),
    )
    ledger.check_count(await router.ask(KEY, shared["get_balance"], None))
    ledger.check_count(site.saved()["cents"])


async def test_the_withdrawal(site):
    page, router = site.run("docs/workers/serving.md", "withdrawal"), await site.open("accounts")
    withdraw = Method[page["Withdrawal"], int]("withdraw")

    async def start():
        executor = Executor(namespace="accounts", state=SqlStore(site.url, type=int))
        executor.serve(withdraw)(page["on_withdraw"])
        await site.enter(executor)

    ledger = await site.live_through_faults(
        ["accounts"], start, lambda _: router.ask(KEY, withdraw, page["Withdrawal"](1))
    )
    ledger.check_count(-site.saved())


async def test_the_shard_with_many_accounts(site):
    def page():
        return site.run("docs/web/stored.md", "accounts.py")

    router, shard = await site.open("accounts", shard_count=256), shard_for(KEY, 256)
    deposit = page()["deposit"]
    ledger = await site.live_through_faults(
        ["accounts"],
        lambda: site.enter(page()["executor"]),
        lambda _: router.ask(shard, deposit, (KEY, 1)),
        shard=shard,
    )
    ledger.check_count(site.saved())


async def test_the_tenants_in_their_own_table(site, tmp_path):
    async def on_spend(_shard, amount, state):
        state["credits"] -= amount

    def start():
        page = site.run("docs/web/stored.md", "tenants.py")
        page["sqlite3"] = database
        executor = Executor(namespace="tenants", state=page["tenants"])
        executor.serve(spend)(on_spend)
        return site.enter(executor)

    database, spend = SqliteFile(tmp_path / "tenants.db"), Method[int, None]("spend")
    database.query(SqlFence().schema)
    database.query(f"CREATE TABLE tenants AS SELECT '{KEY}' AS name, 0 AS credits")
    router = await site.open("tenants")
    ledger = await site.live_through_faults(
        ["tenants"], start, lambda _: router.ask(KEY, spend, 1), outage=database.locked()
    )
    [(left,)] = database.query("SELECT credits FROM tenants")
    ledger.check_count(-left)


async def test_the_outbox_keeps_its_order_and_an_offline_device_ends_and_is_not_parked(site):
    async def push(device, text):
        await asyncio.sleep(0.2)
        if device in offline:
            return False
        pushed.setdefault(device, []).append(text)
        return True

    def page():
        return site.run("docs/workers/state.md", "outbox", push=push)

    async def write(number):
        if number == 1:
            await router.ask("lamp", accept, "on")
        await router.ask(KEY, accept, str(number))

    pushed, offline = {}, {"lamp"}
    router, accept = await site.open("devices"), page()["accept"]
    ledger = await site.live_through_faults(
        ["devices"], lambda: site.enter(page()["executor"]), write
    )
    await site.cluster.until(lambda: not site.cluster.owners("devices"), within_s=600)
    ledger.check_items(text for text, _repeats in itertools.groupby(pushed[KEY]))
    await router.ask("lamp", accept, "off")
    offline.clear()
    await site.cluster.advance_to_timer()
    await site.all_messages_arrive()
    assert pushed["lamp"] == ["on", "off"]


async def test_the_bank_transfers_each_cent_once_and_sends_its_reminder(site):
    async def email(key, text):
        emails.append((key, text))

    def page():
        return site.run("docs/workers/once.md", "bank", "timers", email=email)

    async def write(number):
        if number == 1:
            await router.ask(KEY, methods["borrow"], 1000)
        request = "bob", 1
        await until_answered(lambda: router.ask(KEY, methods["transfer"], request, id=str(number)))

    emails, methods, router = [], page(), await site.open("bank")
    ledger = await site.live_through_faults(["bank"], lambda: site.enter(page()["executor"]), write)
    assert emails == []
    await site.cluster.advance_to_timer()
    await site.all_messages_arrive()
    count = len(ledger.sent)
    assert (site.saved(), site.saved("bob")) == ({"cents": 1000 - count}, {"cents": count})
    assert emails == [(KEY, "Your loan is due")]


async def test_the_games_players_teams_history_and_ranking_agree(site):
    async def execute(statement, *arguments):  # a killed worker would leave asyncpg's sockets open
        with psycopg.connect(site.url, cursor_factory=psycopg.RawCursor) as connection:
            connection.execute(statement, arguments)

    async def start():
        pool = types.SimpleNamespace(execute=execute)
        page = site.run(guide, "kinds", "history", url=site.url, pool=pool)
        await site.enter(in_background(page["main"]()))

    async def write(number):
        game = ("red" if number % 3 else "blue"), number
        await until_answered(lambda: router.ask(KEY, play, game, id=str(number)))

    guide = "docs/workers/services.md"
    site.query(
        "CREATE TABLE history (player TEXT, game INT, points INT, PRIMARY KEY (player, game))"
    )
    router, play = await site.open("players"), site.run(guide, "kinds", url=site.url)["play"]
    await site.open("teams")
    ledger = await site.live_through_faults(["players", "teams"], start, write)
    await site.all_messages_arrive()
    games, points = zip(*site.query("SELECT game, points FROM history"), strict=True)
    assert sorted(games) == sorted(points) == ledger.sent
    ranking = re.search(r"```sql ranking\n(.*?)```", (ROOT / guide).read_text(), re.DOTALL)[1]
    blue = sum(ledger.sent[2::3])
    assert site.query(ranking) == [("red", sum(ledger.sent) - blue), ("blue", blue)]


async def test_a_reader_of_the_room_gets_each_saved_line_once(site):
    async def read():
        while True:  # as a browser does
            with contextlib.suppress(Unavailable):
                async for line in router.stream(KEY, shared["lines"], len(seen)):
                    seen.append(line)  # noqa: PERF401 - the stream has no end
            await asyncio.sleep(1)

    page, seen, router = "docs/workers/streams.md", [], await site.open("rooms")
    shared = site.run(page, "declarations", database_url=site.url)
    async with in_background(read()):
        ledger = await site.live_through_faults(
            ["rooms"],
            lambda: site.enter(site.run(page, "owner", **shared)["executor"]),
            lambda number: router.ask(KEY, shared["say"], str(number)),
        )
        await site.cluster.until(lambda: seen == site.saved())
    ledger.check_items(seen)


async def test_each_confirmed_trial_ends(site):
    def load_customer(shard, key):
        with psycopg.connect(site.url) as connection:
            fence.admit(connection.cursor(), shard)
            row = connection.execute("SELECT data FROM customers WHERE id = %s", [key]).fetchone()
        return row[0] if row else {"plan": "free", "ends_at": None}

    def save_customer(shard, key, value):
        with psycopg.connect(site.url) as connection:
            fence.admit(connection.cursor(), shard)
            upsert = (
                "INSERT INTO customers VALUES (%s, %s) ON CONFLICT (id) DO UPDATE SET data = %s"
            )
            connection.execute(upsert, [key, json.dumps(value), json.dumps(value)])

    def page():
        own = {"load_customer": load_customer, "save_customer": save_customer}
        return site.run("docs/workers/wakes.md", "trials", **own)

    async def write(number):
        for key in (str(number), KEY):
            await router.ask(key, start_trial, 1.0)

    def plans():
        return dict(site.query("SELECT id, data ->> 'plan' FROM customers"))

    fence = SqlFence(psycopg.paramstyle)
    site.query(fence.schema)
    site.query("CREATE TABLE customers (id TEXT PRIMARY KEY, data JSONB)")
    router, start_trial = await site.open("customers"), page()["start_trial"]
    ledger = await site.live_through_faults(
        ["customers"], lambda: site.enter(page()["executor"]), write
    )
    await site.cluster.until(lambda: not site.cluster.owners("customers"), within_s=600)
    ledger.check_items(plans().keys() - {KEY})
    assert set(plans().values()) == {"trial"}
    await site.cluster.run_jobs(2 * DAY_S)
    assert set(plans().values()) == {"free"}


async def test_the_cursor_skips_no_message(site):
    async def messages_of(_key, after):
        async def do():
            await asyncio.sleep(0.1)
            done.append(number)

        for number in itertools.count(after + 1):
            while number > len(queue):  # noqa: ASYNC110 - it stands for a poll
                await asyncio.sleep(0.1)
            yield types.SimpleNamespace(id=number, do=do)

    async def write(number):
        queue.append(number)
        for _ in range(30):
            await asyncio.sleep(1)
            with contextlib.suppress(psycopg.Error, KeyError):
                if site.saved() >= number:
                    return
        raise NotConfirmedError

    def start():
        own = {"SqlStore": SqlStore, "Executor": Executor, "messages_of": messages_of}
        return site.enter(site.run("docs/workers/tasks.md", "cursor", **own)["executor"])

    queue, done = [], []
    await site.open("jobs")
    await site.cluster.declare(KEY, namespace="jobs")
    ledger = await site.live_through_faults(["jobs"], start, write)
    assert list(dict.fromkeys(done)) == ledger.sent


@pytest.mark.parametrize("is_batch", [False, True], ids=["single", "batch"])
async def test_the_own_transport(site, is_batch):
    async def carry(address, function, *arguments):
        if servers[address]["executor"].name in site.killed:
            raise Misdirected(address)  # no connection
        return await asyncio.wait_for(servers[address][function](*arguments), 30)

    async def call(address, key, item):
        try:
            await carry(address, "add", key, item)
        except Misdirected:
            return False
        except TimeoutError as error:
            raise NotConfirmedError from error
        return True

    async def read_batch(request, _address, _kind):
        return request

    async def start():
        address = f"worker-{len(servers)}:80"
        own = {"read_batch": read_batch, "web": types.SimpleNamespace(json_response=lambda x: x)}
        servers[address] = site.run(guide, "server", "batch", address=address, **own)
        await site.enter(servers[address]["executor"])

    async def write(number):
        if not is_batch:
            await caller["submit"](router, KEY, str(number))
        elif not (await caller["publish"]({KEY: [str(number)]})).delivered:
            raise NotConfirmedError

    guide, servers, router = "docs/workers/transport.md", {}, await site.open("lists")
    sender = {
        "http": None,
        "post_batch": lambda _, address, batch: carry(address, "on_batch", batch),
    }
    caller = site.run(guide, "router", "batch", router=router, call=call, **sender)
    ledger = await site.live_through_faults(["lists"], start, write)
    ledger.check_items(site.saved())
