"""Operator actions in `shardctl`: undo, dry runs, `--wait`, `--watch` and history.

The `shardctl` fixture runs the command against a real node, in a namespace of the test's own.
`scripted_server` replaces that node with a server that returns the given responses in order.
`FakeTerminal(text)` is a terminal on which the user types `text`, and `events list --orders` lists
only operator actions.

A result has the exit code (`status`), stdout (`out`, also as `lines` and `json`) and stderr
(`err`). `callback_log.new_executor(..., "e1")` is a real executor on the host "host-e1", and its
`running()` has the shards that it has started. `ok(body)` and `problem(status, reason)` are a
success and an error for `scripted_server`, which repeats its last response. In a shard's view,
"releasing" means that a handoff to the executor `next` is in progress.
"""

import asyncio
import json
import re
from types import SimpleNamespace

import pytest

from shard_coordinator import Operator
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli import waits
from shard_coordinator.cli.session import Session, Settings, with_watch
from tests.client.callback_log import CallbackLog
from tests.client.cli_run import FakeTerminal, run_shardctl
from tests.client.scripted import ok, problem, scripted_server
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_undo_of_the_latest_action_requires_confirmation(
    shardctl, cluster, namespace, operator, monkeypatch
):
    await operator.declare_shards(namespace, ["a"])
    async with CallbackLog().new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        await shardctl("shard", "pin", "a", "--to", "e1", "--reason", "wrong")
        # Without a terminal, `undo` names the action and refuses.
        unconfirmed = await shardctl("undo")
        assert unconfirmed.status == cli_errors.USAGE
        # The action is described with its reason and its author, here the client's address.
        assert "shard_pinned of a to e1 (wrong), by 127.0.0.1" in unconfirmed.err
        # A declined prompt and a dry run both leave the pin in place.
        monkeypatch.setattr("sys.stdin", FakeTerminal("no\n"))
        assert (await shardctl("undo")).status == cli_errors.USAGE
        preview = await shardctl("undo", "--dry-run")
        assert (preview.status, "would undo event" in preview.err) == (0, True)
        assert (await operator.shard(namespace, "a")).pinned == "e1"
        # Typing "undo" confirms.
        monkeypatch.setattr("sys.stdin", FakeTerminal("undo\n"))
        result = await shardctl("undo", "--reason", "it was the other one")
        assert result.status == 0
        assert re.search(r"undid event \d+; recorded as event \d+: shard_unpinned of a", result.err)
        assert (await operator.shard(namespace, "a")).pinned is None
        # The undo itself is not offered as the next action to undo.
        outcome = await shardctl("undo", "--yes")
        assert outcome.status == cli_errors.NOT_FOUND
        assert "there is no operator action to undo" in outcome.err


async def test_undo_in_reverse_order_and_by_id(shardctl):
    await shardctl("executor", "cordon", "--hostname", "h1", "--reason", "one")
    await shardctl("balance", "pause", "--reason", "two", "--expires-in", "1h")
    result = await shardctl("events", "list", "--orders", "-o", "jsonl")
    first, second = (json.loads(line)["id"] for line in result.lines)
    for number in (second, first):
        outcome = await shardctl("undo", "--yes", "-o", "json")
        assert outcome.json["undoes"] == number
    # An action that was already undone is a conflict, and an unknown event id is not found.
    repeated = await shardctl("undo", str(first))
    assert (repeated.status, "came after it" in repeated.err) == (cli_errors.CONFLICT, True)
    assert (await shardctl("undo", "7")).status == cli_errors.NOT_FOUND


async def test_undo_does_not_skip_an_irreversible_action():
    page = {
        "events": [
            {"id": 8, "kind": "shard_pinned", "by": "me", "can_undo": True},
            {"id": 9, "kind": "executor_evicted", "executor": "e1", "by": "me"},
        ],
        "cursor": "c:9",
    }
    async with scripted_server(ok(page)) as node:
        arguments = ("--endpoints", node.url, "-n", "jobs", "undo", "--yes")
        result = await asyncio.to_thread(run_shardctl, *arguments)
    assert result.status == cli_errors.CONFLICT
    assert "executor_evicted of e1, by me" in result.err


async def test_a_dry_run_shows_moved_load_and_remaining_headroom(
    shardctl, callback_log, cluster, namespace, operator
):
    await operator.declare_shards(namespace, ["a", "b"])
    first = callback_log.new_executor(cluster.endpoints, namespace, "e1", capacity=1.0)
    async with (
        first,
        callback_log.new_executor(cluster.endpoints, namespace, "e2", capacity=1.0) as second,
    ):
        await until(lambda: len(first.running()) + len(second.running()) == 2)
        preview = await shardctl("executor", "drain", "e1", "--reason", "x", "--dry-run")
        assert (preview.status, preview.out) == (0, "")
        assert "would drain executor e1" in preview.err
        assert "remaining executors: 1 (capacity 1); mean utilisation" in preview.err
        assert await operator.drains(namespace) == []
        moved = await shardctl("shard", "move", "a", "--to", "e2", "--dry-run")
        assert "destination utilisation:" in moved.err
        as_json = await shardctl(
            "executor", "drain", "e1", "--reason", "x", "--dry-run", "-o", "json"
        )
        # "room" describes the executors that would remain.
        assert as_json.json["room"]["executors"] == 1


async def test_a_drain_without_headroom_suggests_a_remedy(
    shardctl, callback_log, cluster, namespace, operator
):
    await operator.declare_shards(namespace, ["a"])
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        result = await shardctl("executor", "drain", "e1", "--reason", "x")
        assert result.status == cli_errors.CONFLICT
        assert "would_overload: no other executor can take its 1 shards" in result.err
        assert "pass --force" in result.err
        assert result.err.count("\n") == 1


async def test_actions_accept_an_expiry(shardctl, callback_log, cluster, namespace, operator):
    await operator.declare_shards(namespace, ["a"])
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        cordoned = await shardctl("executor", "cordon", "e1", "--expires-in", "2h", "-o", "json")
        assert cordoned.json["cordon"]["until"] > cordoned.json["cordon"]["since"]
        await shardctl("executor", "uncordon", "e1")
        arguments = ("shard", "pin", "a", "--to", "e1", "--expires-in", "1d", "-o", "json")
        assert (await shardctl(*arguments)).json["pinned_until"]
        drain = await shardctl(
            *("executor", "drain", "--hostname", "h9", "--reason", "x", "--expires-in", "90s"),
            *("-o", "json"),
        )
        assert drain.json["until"]
        result = await shardctl("executor", "cordon", "e1", "--expires-in", "soon")
        assert (result.status, result.err.count("\n")) == (cli_errors.USAGE, 1)


async def test_wait_follows_a_move_a_pin_a_drain_and_an_undrain_to_their_end(
    shardctl, callback_log, cluster, namespace, operator
):
    await operator.declare_shards(namespace, ["a"])
    first = callback_log.new_executor(cluster.endpoints, namespace, "e1")
    async with first, callback_log.new_executor(cluster.endpoints, namespace, "e2") as second:
        await until(lambda: first.running() or second.running())
        owner, target = ("e1", "e2") if first.running() else ("e2", "e1")
        moved = await shardctl("shard", "move", "a", "--to", target, "--reason", "x", "--wait")
        assert (moved.status, moved.out) == (0, "")
        assert f"a to {target}: owned on {target}, 1 of 1 moved" in moved.err
        assert (await operator.shard(namespace, "a")).executor == target
        pinned = await shardctl("shard", "pin", "a", "--to", owner, "--wait")
        assert pinned.status == 0
        assert (await operator.shard(namespace, "a")).executor == owner
        await shardctl("shard", "unpin", "a")
        drained = await shardctl("executor", "drain", owner, "--reason", "x", "--wait")
        assert (drained.status, "drained, 1 of 1 moved" in drained.err) == (0, True)
        # An undrain accepts the executor or its host, and has no moves to wait for.
        for arguments in ((owner,), ("--host", f"host-{owner}"), ("--hostname", f"host-{owner}")):
            undrained = await shardctl("executor", "undrain", *arguments, "--wait")
            assert (undrained.status, "active, 0 of 0 moved" in undrained.err) == (0, True)


async def test_wait_exits_with_a_conflict_if_the_move_is_cancelled():
    releasing = {"key": "a", "state": "releasing", "executor": "e1", "next": "e2"}
    # The move is accepted and in progress. After an election, the shard is back with its owner.
    unmoved = {"key": "a", "state": "owned", "executor": "e1"}
    async with scripted_server(
        ok(releasing), ok(releasing), problem(503, "no_leader"), ok(unmoved)
    ) as node:
        arguments = ("--endpoints", node.url, "-n", "jobs", "shard", "move", "a", "--to", "e2")
        result = await asyncio.to_thread(run_shardctl, *arguments, "--wait")
    assert result.status == cli_errors.CONFLICT
    assert "a did not move to e2: it is owned on e1" in result.err


async def test_wait_succeeds_if_the_shard_moves_again_immediately():
    releasing = {"key": "a", "state": "releasing", "executor": "e1", "next": "e2"}
    moving_again = {"key": "a", "state": "releasing", "executor": "e2", "next": "e3"}
    async with scripted_server(ok(releasing), ok(moving_again)) as node:
        arguments = ("--endpoints", node.url, "-n", "jobs", "shard", "move", "a", "--to", "e2")
        moved = await asyncio.to_thread(run_shardctl, *arguments, "--wait")
    assert moved.status == 0
    assert "1 of 1 moved" in moved.err


async def test_inspect_lists_executors_that_are_ruled_out_for_the_same_reason_on_one_line():
    others = [
        {"executor": name, "rule": rule, "why": reason}
        for name, rule, reason in (
            ("e2", "cooldown", "it rests"),
            ("e3", "banned", "it failed to start on e3 lately"),
            ("e4", "cooldown", "it rests"),
        )
    ]
    view = {"key": "a", "state": "owned", "executor": "e1", "why_here": "it had no owner"}
    async with scripted_server(ok(view | {"why_not_there": others})) as node:
        arguments = ("--endpoints", node.url, "-n", "jobs", "shard", "inspect", "a")
        result = await asyncio.to_thread(run_shardctl, *arguments)
    why_not_lines = [" ".join(line.split()) for line in result.lines if line.startswith("WHY-NOT ")]
    assert why_not_lines == [
        "WHY-NOT e2, e4: it rests",
        "WHY-NOT e3: it failed to start on e3 lately",
    ]


async def test_an_interrupted_wait_reports_that_the_move_continues(monkeypatch):
    async def interrupted(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(
        waits, "asyncio", SimpleNamespace(**{**vars(asyncio), "sleep": interrupted})
    )
    releasing = {"key": "a", "state": "releasing", "executor": "e1", "next": "e2"}
    async with scripted_server(ok(releasing)) as node:
        arguments = ("--endpoints", node.url, "-n", "jobs", "shard", "move", "a", "--to", "e2")
        result = await asyncio.to_thread(run_shardctl, *arguments, "--wait")
    assert result.status == cli_errors.INTERRUPTED
    assert "move of a to e2 continues; follow it with `shardctl -n jobs shard show a`" in result.err


async def test_a_wait_for_a_move_times_out():
    releasing = {"key": "a", "state": "releasing", "executor": "e1", "next": "e2"}
    async with scripted_server(*(ok(releasing) for _ in range(9))) as node:
        arguments = ("--endpoints", node.url, "-n", "jobs", "shard", "move", "a", "--to", "e2")
        late = await asyncio.to_thread(run_shardctl, *arguments, "--wait", "--timeout", "100ms")
    assert late.status == cli_errors.WAIT_TIMED_OUT
    assert "move of a to e2 continues" in late.err


class StopWatchingError(Exception):
    """Raised by a test's `draw` function to end the otherwise endless watch."""


async def test_watch_refreshes_on_events(cluster, namespace, operator, monkeypatch):
    # Without an event, the next redraw would come too late for the timeout below.
    monkeypatch.setattr("shard_coordinator.cli.session.WATCH_WAIT_S", 20.0)
    await operator.declare_shards(namespace, ["a"])
    states = []

    async def draw(session):
        states.append((await session.operator.shard(namespace, "a")).state)
        if states[-1] == "parked":
            raise StopWatchingError
        await operator.drain_shard(namespace, "a", reason="poison")

    cli_session = Session(Settings(tuple(cluster.endpoints), namespace), operator)
    with pytest.raises(StopWatchingError):
        await asyncio.wait_for(with_watch(draw)(cli_session), 20)
    assert states == ["vacant", "parked"]


async def test_a_watch_retries_after_a_503_and_then_draws():
    responses = (problem(503, "no_leader"), ok({"events": [], "cursor": "c:1"}))
    async with scripted_server(*responses) as node, Operator([node.url], timeout_s=0.1) as operator:

        async def draw(_):
            raise StopWatchingError

        with pytest.raises(StopWatchingError):
            await with_watch(draw)(Session(Settings((node.url,), "jobs"), operator))
    assert len(node.requests) >= 2  # it retried after the 503


async def test_watch_rejects_json_output(shardctl):
    assert (await shardctl("shard", "list", "--watch", "-o", "json")).status == cli_errors.USAGE


async def test_the_at_option_shows_a_past_owner_and_events_are_filtered_by_host_and_time(
    shardctl, callback_log, cluster, namespace, operator
):
    await operator.declare_shards(namespace, ["a"])
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        since = (await operator.shard(namespace, "a")).since
        result = await shardctl("shard", "inspect", "--shard-key", "a", "--at", since)
        assert result.lines[0].split()[:3] == ["THEN", "e1", "owned"]
        # A time before the shard's history begins.
        early = await shardctl("shard", "show", "a", "--at", "2020-01-01")
        assert "the owner before" in early.lines[0]
        as_json = await shardctl("shard", "show", "a", "--at", since, "-o", "json")
        assert as_json.json["then"]["executor"] == "e1"
        # An invalid time is a one-line usage error.
        outcome = await shardctl("shard", "show", "a", "--at", "25:00")
        assert (outcome.status, outcome.err.count("\n")) == (cli_errors.USAGE, 1)
        # Each filter finds this cordon, except the one for events older than an hour.
        await shardctl("executor", "cordon", "e1", "--reason", "sick")
        for arguments in (("--host", "host-e1"), ("--since", "1h"), ("--hostname", "host-e1")):
            listing = await shardctl("events", "list", "--orders", *arguments, "--no-header")
            assert [line.split()[1] for line in listing.lines] == ["cordon_started"], arguments
        assert (await shardctl("events", "list", "--orders", "--until", "1h")).out == ""


async def test_progress_bar_does_not_interpret_a_key_as_markup(shardctl, monkeypatch):
    monkeypatch.setattr("tests.client.cli_run.OutputStream", FakeTerminal)
    await shardctl("shard", "declare", "[/a]")
    result = await shardctl("shard", "drain", "[/a]", "--reason", "x", "--wait")
    assert result.status == 0
    assert "parking of [/a]: parked" in result.err


async def test_empty_host_option_does_not_turn_an_executor_into_a_host(shardctl):
    result = await shardctl("executor", "cordon", "e1", "--host", "")
    assert "executor_not_found" in result.err


@pytest.mark.parametrize("action", ["drain --wait", "drain --dry-run", "cordon"])
async def test_a_host_without_executors_gets_a_warning(shardctl, cluster, namespace, action):
    command = ("executor", *action.split(), "--reason", "x", "--host")
    async with CallbackLog().new_executor(cluster.endpoints, namespace, "e1"):
        mistyped = await shardctl(*command, "typo")
        correct = await shardctl(*command, "host-e1")
    # An unknown host is an error only with `--wait`.
    assert mistyped.status == (cli_errors.NOT_FOUND if "--wait" in action else 0)
    assert correct.status == 0
    assert "has no executor on host 'typo'" in mistyped.err
    assert "warning" not in correct.err


async def test_a_cordon_succeeds_even_if_the_executors_cannot_be_listed():
    async with scripted_server(ok({"host": "h1"}), problem(403, "forbidden")) as node:
        arguments = ("--endpoints", node.url, "-n", "jobs", "executor", "cordon", "--host", "h1")
        result = await asyncio.to_thread(run_shardctl, *arguments)
    assert result.status == 0
    assert "could not list the executors on host 'h1'" in result.err
