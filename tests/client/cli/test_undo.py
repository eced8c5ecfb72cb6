"""`shardctl undo` reverts the latest operator action, or the one with a given event id.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there. `FakeTerminal(text)` is a terminal on which the user types `text`.
"""

import json
import re

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.client.cli.running import shardctl_at
from tests.client.cli_run import FakeTerminal
from tests.client.scripted import ok, scripted_server
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_undo_of_the_latest_action_requires_confirmation(
    shardctl, new_executor, operator, namespace, monkeypatch
):
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        await shardctl("shard pin a --to e1 --reason wrong")
        # Without a terminal, `undo` names the action and refuses.
        unconfirmed = await shardctl("undo")
        assert unconfirmed.status == cli_errors.USAGE
        # The action is described with its reason and its author, here the client's address.
        assert "shard_pinned of a to e1 (wrong), by 127.0.0.1" in unconfirmed.err
        # A declined prompt and a dry run both leave the pin in place.
        monkeypatch.setattr("sys.stdin", FakeTerminal("no\n"))
        assert (await shardctl("undo")).status == cli_errors.USAGE
        preview = await shardctl("undo --dry-run")
        assert preview.status == 0
        assert "would undo event" in preview.err
        assert (await operator.shard(namespace, "a")).pinned == "e1"
        # Typing "undo" confirms.
        monkeypatch.setattr("sys.stdin", FakeTerminal("undo\n"))
        result = await shardctl("undo --reason 'it was the other one'")
        assert result.status == 0
        assert re.search(r"undid event \d+; recorded as event \d+: shard_unpinned of a", result.err)
        assert (await operator.shard(namespace, "a")).pinned is None
        # The undo itself is not offered as the next action to undo.
        result = await shardctl("undo --yes")
        assert result.status == cli_errors.NOT_FOUND
        assert "there is no operator action to undo" in result.err


async def test_undo_in_reverse_order_and_by_id(shardctl):
    await shardctl("executor cordon --hostname h1 --reason one")
    await shardctl("balance pause --reason two --expires-in 1h")
    actions = await shardctl("events list --orders -o jsonl")  # only operator actions
    cordon_id, pause_id = (json.loads(line)["id"] for line in actions.lines)
    assert (await shardctl("undo --yes -o json")).json["undoes"] == pause_id
    assert (await shardctl("undo --yes -o json")).json["undoes"] == cordon_id
    # The cordon cannot be undone again, because a later event, its undo, concerns the same host.
    repeated = await shardctl(f"undo {cordon_id}")
    assert repeated.status == cli_errors.CONFLICT
    assert "came after it" in repeated.err
    unknown_event_id = 7
    assert (await shardctl(f"undo {unknown_event_id}")).status == cli_errors.NOT_FOUND


async def test_undo_does_not_skip_an_irreversible_action():
    page = {
        "events": [
            {"id": 8, "kind": "shard_pinned", "by": "me", "can_undo": True},
            {"id": 9, "kind": "executor_evicted", "executor": "e1", "by": "me", "can_undo": False},
        ],
        "cursor": "c:9",
    }
    async with scripted_server(ok(page)) as node:
        result = await shardctl_at(node.url, "-n jobs undo --yes")
    assert result.status == cli_errors.CONFLICT
    assert "executor_evicted of e1, by me" in result.err


@pytest.mark.parametrize(
    ("caller", "authors", "needs_id"),
    [
        ("ann", ["ann", "bob"], True),
        ("ann", ["bob", "ann"], False),
        ("rollback", ["ann", "bob"], False),
    ],
)
async def test_undo_asks_for_an_id_after_a_colleagues_action(caller, authors, needs_id):
    events = [
        {"id": number, "kind": "shard_parked", "by": by, "can_undo": True}
        for number, by in enumerate(authors, 8)
    ]
    undone = ok({"id": 10, "kind": "shard_unparked"})
    async with scripted_server(ok({"events": events, "caller": caller}), undone) as node:
        result = await shardctl_at(node.url, "-n jobs undo --yes")
    assert result.status == (cli_errors.CONFLICT if needs_id else 0)
    assert ("Your latest is 8" if needs_id else "undid event 9") in result.err


async def test_a_page_of_events_names_its_caller_as_the_events_do(operator, namespace, shardctl):
    await shardctl("balance pause --reason exam")
    page = await operator.events(namespace, orders=True)
    assert page.caller == page.events[-1].by == "127.0.0.1"
