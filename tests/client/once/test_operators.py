"""Operators see overdue and dead messages, and list, retry and drop them with `shardctl`."""

import asyncio
import json

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from shard_coordinator.executor.session.heartbeat_body import HeartbeatBody
from shard_coordinator.stored.once.reports import MessageReports
from tests.client.cli_run import run_shardctl
from tests.client.once.bank import RejectedError, on_all_databases, send


@pytest.fixture
def shardctl(url, monkeypatch):
    monkeypatch.setenv("SHARDCTL_DATABASE", url)
    monkeypatch.setenv("SHARDCTL_NAMESPACE", "test")
    return lambda line: asyncio.to_thread(run_shardctl, "message", *line.split())


async def send_dead(bank, *texts):
    bank.errors |= dict.fromkeys(texts, RejectedError)
    await bank.ask("ann", "", *(send("bob", text) for text in texts))
    await bank.cluster.until(lambda: bank.column("status").count("dead") == len(texts))
    bank.errors.clear()


@on_all_databases
async def test_dead_messages_are_reported_until_they_are_retried_or_dropped(bank, shardctl):
    await asyncio.gather(bank.add("a"), bank.add("b"))
    await send_dead(bank, "one", "two", "three")
    await bank.cluster.advance(35)
    assert (await bank.problem()).startswith("3 message(s) are dead, such as 'work' for test/bob")
    title, first, *rest = (await shardctl("list")).rows
    assert (title[:5], len(rest)) == (["ID", "STATE", "METHOD", "FROM", "TO"], 2)
    assert first[1:5] == ["dead", "work", "test/ann", "test/bob"]
    assert "RejectedError" in " ".join(first)

    assert "dropped 1 message" in (await shardctl(f"drop {first[0]} --yes")).err
    assert "retried 2 messages" in (await shardctl("retry --all")).err
    await bank.delivered()
    await bank.cluster.advance(35)
    assert (bank.saved("bob"), await bank.problem()) == (["two", "three"], "")
    assert "no dead or overdue messages" in (await shardctl("list")).err


async def test_an_overdue_message_is_listed_and_cannot_be_dropped(bank, shardctl):
    await bank.add()
    await bank.ask("ann", "", send("bob", "x", namespace="other"), send("ann", "y", after=900))
    await bank.cluster.advance(100)
    assert "1 message(s) are overdue" in await bank.problem()
    for namespace in ("test", "other"):
        (row,) = json.loads((await shardctl(f"list -o json -n {namespace}")).out)["messages"]
        assert (row["state"], row["key"], "body" in row) == ("overdue", "bob", False)
    assert (await shardctl(f"drop {row['id']} --yes")).status == 3
    assert "dropped 0" in (await shardctl("drop --all --yes")).err
    assert bank.column("status") == ["new", "new"]


@on_all_databases
async def test_force_drops_a_message_that_waits_for_a_deploy(bank, shardctl):
    await bank.add()
    await bank.ask("ann", "", send("bob", "x", after=2, name="x"), send("ann", "y", after=900))
    bank.db.execute("UPDATE shard_message SET method = 'newer', is_ordered = 1 WHERE name = 'x'")
    await bank.cluster.advance(5)
    await bank.ask("ann", "", send("bob", "held back"))
    await bank.cluster.run_jobs(70)
    (waiting,) = (await shardctl("list --method newer -o name")).out.split()
    (timer,) = bank.db.execute("SELECT id FROM shard_message WHERE state_key = 'ann'")[0]
    assert "see `drop --force`" in (await shardctl(f"drop {waiting} --yes")).err
    assert (await shardctl(f"drop {waiting} {timer} --force --yes")).status == 3
    assert (bank.saved("bob"), len(bank.column("id"))) == (None, 3)

    assert "dropped 1 message" in (await shardctl(f"drop {waiting} --force --yes")).err
    await bank.cluster.until(lambda: bank.saved("bob") == ["held back"])
    assert bank.column("id") == [timer]


@pytest.mark.parametrize(
    ("line", "status", "words"),
    [
        ("drop --all", 2, "pass --yes"),
        ("drop --all --dry-run", 0, "would drop 2 messages"),
        ("retry {id} --dry-run", 0, "would retry 1 message"),
        ("drop --all --force --yes", 2, "--force needs the IDs"),
        ("retry", 2, "either the IDs"),
        ("retry {id} --all", 2, "either the IDs"),
        ("drop {id} nothing --yes", 3, "'nothing' is no dead message"),
        ("drop {id} --yes -n other", 3, "is no dead message of other"),
        ("drop --all --yes -n other", 0, "dropped 0"),
        ("drop --all --yes --table staging", 0, "dropped 0"),
        ("drop --all --yes --method other", 0, "dropped 0"),
        ("list --limit 1", 0, "more dead messages"),
        ("list --state overdue", 0, "no overdue messages"),
        ("list --database redis://ann:secret@host", 2, "must begin with sqlite"),
        ("list --database {folder}/missing.db", 2, "does not exist"),
        ("list --database {folder}/empty.db", 5, "no such table"),
    ],
)
async def test_these_commands_change_nothing(bank, shardctl, tmp_path, *, line, status, words):
    await bank.add()
    await send_dead(bank, "one", "two")
    (tmp_path / "empty.db").touch()
    result = await shardctl(line.format(id=bank.column("id")[0], folder=tmp_path))
    assert (result.status, words in result.err, "secret" in result.err) == (status, True, False)
    assert bank.column("status") == ["dead", "dead"]


async def test_all_takes_only_one_of_two_stores_with_the_same_namespace(bank, shardctl):
    await bank.add()
    await send_dead(bank, "one", "two")
    bank.db.execute(
        "UPDATE shard_message SET state_table = 'staging', from_table = 'staging'"
        " WHERE id = (SELECT MIN(id) FROM shard_message)"
    )
    assert "one of shard_state, staging" in (await shardctl("drop --all --yes")).err
    assert (await shardctl("drop --all --yes --table staging")).status == 0
    assert bank.column("state_table") == ["shard_state"]


async def test_a_leader_of_the_last_release_gets_no_counts(bank, monkeypatch):
    follow, with_reports, sent = MessageReports.follow, HeartbeatBody.with_reports, []

    def follow_older(self, heartbeat, response):
        follow(self, heartbeat, replace(response, accepts_diagnostics=False))

    def record(*arguments, **options):
        sent.append(with_reports(*arguments, **options))
        return sent[-1]

    monkeypatch.setattr(MessageReports, "follow", follow_older)
    monkeypatch.setattr(HeartbeatBody, "with_reports", record)
    await bank.add()
    await send_dead(bank, "one")
    await bank.cluster.advance(35)
    assert {heartbeat.messages for heartbeat in sent} == {UNSET}
