"""The output and exit codes of `shardctl shard`. `shard drain` parks a shard.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.
"""

import io

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.client.cli.running import shardctl_at
from tests.client.cli_run import FakeTerminal
from tests.client.scripted import ok, scripted_server
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_shards_are_declared_and_listed(shardctl):
    assert (await shardctl("shard declare a b/ü -o json")).json["created"] == 2
    assert (await shardctl("shard list -o name")).lines == ["a", "b/ü"]
    assert (await shardctl("shard list --limit 1 -o name")).lines == ["a"]


async def test_a_shard_is_moved_pinned_and_parked(shardctl, new_executor):
    await shardctl("shard declare a")
    async with new_executor("e1") as first, new_executor("e2") as second:
        await until(lambda: first.running() or second.running())
        assert (await shardctl("shard move a --to e2 --reason x")).status == 0
        await until(lambda: "a" in second.running())

        assert (await shardctl("shard pin --shard-key a --executor e2 --reason x")).status == 0
        for verb in ("show", "inspect"):
            result = await shardctl(f"shard {verb} --shard-key a -o json")
            assert (result.json["executor"], result.json["pinned"]) == ("e2", "e2")
        _header, row = (await shardctl("shard list --state owned")).rows
        assert row[:3] == ["a", "owned", "e2"]
        assert (await shardctl("shard move a --to e1")).status == cli_errors.CONFLICT
        assert (await shardctl("shard unpin a")).status == 0

        assert (await shardctl("shard drain a --reason poison")).status == 0
        await until(lambda: "a" not in second.running())
        assert "poison" in (await shardctl("shard show a")).out
        assert (await shardctl("shard undrain a")).status == 0


async def test_park_and_unpark_are_aliases(shardctl, operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    await shardctl("shard park a --reason poison")
    assert (await operator.shard(namespace, "a")).parked == "poison"
    await shardctl("shard unpark a")
    assert (await operator.shard(namespace, "a")).parked is None


async def test_a_missing_key_is_parked_on_request_and_for_a_time(shardctl, operator, namespace):
    refused = await shardctl("shard park a --reason spam")
    assert refused.status == cli_errors.NOT_FOUND
    assert "--create" in refused.err
    line = "shard park a --reason spam --create --expires-in 2h"
    assert "park shard a for 7200 s" in (await shardctl(f"{line} --dry-run")).err
    assert (await shardctl("shard list -o name")).lines == []

    parked = await shardctl(f"{line} --wait")
    until = (await operator.shard(namespace, "a")).parked_until
    assert f"a is parked until {until}" in parked.err
    header, row = (await shardctl("shard list")).rows
    assert (header[-2:], row[-2:]) == (["PARKED-UNTIL", "PARKED-BY"], [until, "127.0.0.1"])

    repeated = await shardctl("shard park a --reason spam")
    assert f"this replaces its expiry ({until})" in repeated.err
    assert (await operator.shard(namespace, "a")).parked_until is None


async def test_parking_requires_a_reason_but_unpinning_does_not(shardctl, operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    result = await shardctl("shard drain a")
    assert result.status == cli_errors.USAGE
    assert "--reason" in result.err
    assert (await operator.shard(namespace, "a")).parked is None
    assert (await shardctl("shard unpin a")).status == 0


async def test_all_pages_of_shards_are_merged_into_one_list(shardctl, monkeypatch):
    await shardctl("shard declare k0 k1 k2 k3 k4 k5 k6")
    monkeypatch.setattr("shard_coordinator.admin.shard_list.PAGE_LIMIT", 3)
    listed = await shardctl("shard list -o jsonl")
    assert len(listed.lines) == 7
    # `-o json` is the exception: it prints one page, as the node sent it.
    first = await shardctl("shard list -o json")
    assert len(first.json["shards"]) == 3
    assert first.json["total"] == 7
    assert first.err == f"more shards are available: pass --page {first.json['next_page']}\n"
    rest = await shardctl(f"shard list -o json --page {first.json['next_page']}")
    assert [shard["key"] for shard in rest.json["shards"]] == ["k3", "k4", "k5"]
    assert len((await shardctl("shard list --limit 5 -o name")).lines) == 5


async def test_an_unknown_shard_is_reported_and_not_created(shardctl):
    missing = await shardctl("shard show nothing")
    assert missing.status == cli_errors.NOT_FOUND
    assert "shard_not_found" in missing.err
    assert "`shardctl shard list`" in missing.err
    assert missing.err.count("\n") == 1
    assert (await shardctl("shard list")).out == ""


async def test_piped_keys_are_declared_listed_in_natural_order_and_deleted(shardctl, monkeypatch):
    # The argument "-" reads keys from stdin, here "room 10", "room 2" (twice) and "z".
    keys = "room 10\r\n\r\nroom 2 \r\nroom 2\nz".encode("utf-16")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(keys)))
    assert (await shardctl("shard declare a -")).status == 0
    assert "has no keys" in (await shardctl("shard declare -")).err  # stdin is used up
    assert (await shardctl("shard delete a")).status == cli_errors.USAGE  # no --yes
    assert (await shardctl("shard delete z --yes")).status == 0
    assert (await shardctl("shard list -o name")).lines == ["a", "room 2", "room 10"]


@pytest.mark.parametrize(
    "table",
    [
        "   id   \n--------\n acme\n globex\n(2 rows)\n\n",  # psql
        "-[ RECORD 1 ]\nid | acme\n",  # psql -x
        "*************************** 1. row ***************************\nid: acme\n",  # mysql -E
        "id\nacme\n(1 row)\n",  # psql -A
        "+------+\n| id   |\n+------+\n| acme |\n+------+\n",  # mysql -t
        "┌──────┐\n│  id  │\n├──────┤\n│ acme │\n└──────┘\n",  # sqlite3 -box
    ],
)
async def test_a_piped_table_declares_nothing(shardctl, monkeypatch, table):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(table.encode())))
    result = await shardctl("shard declare -")
    assert result.status == cli_errors.USAGE
    assert "psql -XqAt" in result.err
    assert (await shardctl("shard list -o name")).lines == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_joined_files_with_byte_order_marks_change_nothing(shardctl, monkeypatch, encoding):
    await shardctl("shard declare acme")
    joined = "acme\r\n\r\nglobex\r\n".encode(encoding) + "hooli\r\n".encode(encoding)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(joined)))
    result = await shardctl("shard declare -")
    assert result.status == cli_errors.USAGE
    assert "line 4 of standard input begins with a byte order mark" in result.err
    assert (await shardctl("shard list -o name")).lines == ["acme"]


async def test_a_key_with_a_byte_order_mark_cannot_be_declared_but_can_be_deleted(
    shardctl, operator, namespace
):
    assert "byte order mark" in (await shardctl("shard declare a \ufeffhooli")).err
    await operator.declare_shards(namespace, ["\ufeffhooli"])
    assert (await shardctl("shard delete \ufeffhooli --yes")).status == 0
    assert (await shardctl("shard list -o name")).lines == []


async def test_inspect_explains_why_a_shard_is_where_it_is_and_why_it_stays(
    shardctl, new_executor, operator, namespace
):
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        await operator.pin_shard(namespace, "a", "e1", reason="exam")
        result = await shardctl("shard inspect a")
        assert {"WHY-HERE", "WHY-NO-MOVE", "HISTORY"} <= {row[0] for row in result.rows if row}
        assert (await shardctl("shard inspect a -o json")).json["why_here"]


async def test_inspect_lists_executors_that_are_ruled_out_for_the_same_reason_on_one_line():
    view = {"key": "a", "state": "owned", "executor": "e1", "why_here": "it had no owner"}
    view["why_not_there"] = [
        {"executor": "e2", "rule": "cooldown", "why": "it is cooling down"},
        {"executor": "e3", "rule": "banned", "why": "it failed to start on e3 lately"},
        {"executor": "e4", "rule": "cooldown", "why": "it is cooling down"},
    ]
    async with scripted_server(ok(view)) as node:
        result = await shardctl_at(node.url, "-n jobs shard inspect a")
    assert [" ".join(row) for row in result.rows if "WHY-NOT" in row] == [
        "WHY-NOT e2, e4: it is cooling down",
        "WHY-NOT e3: it failed to start on e3 lately",
    ]


async def test_the_at_option_shows_a_past_owner(shardctl, new_executor, operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        since = (await operator.shard(namespace, "a")).since
        result = await shardctl(f"shard inspect --shard-key a --at {since}")
        assert result.rows[0][:3] == ["THEN", "e1", "owned"]
        # A time before the shard's history begins.
        early = await shardctl("shard show a --at 2020-01-01")
        assert "the owner before" in early.lines[0]
        as_json = await shardctl(f"shard show a --at {since} -o json")
        assert as_json.json["then"]["executor"] == "e1"
        # An invalid time is a one-line usage error.
        result = await shardctl("shard show a --at 25:00")
        assert result.status == cli_errors.USAGE
        assert result.err.count("\n") == 1


@pytest.mark.parametrize("command", ["export", "export -o jsonl", "list -o json", "list -o jsonl"])
async def test_a_terminal_gets_no_control_characters(shardctl, monkeypatch, command):
    await shardctl("shard declare a")
    # The reason has escape sequences that would set a terminal's title and clear its screen.
    await shardctl("shard drain a --reason 'x\x1b]0;title\x07\x9b2J'")
    # A pipe gets the control character unchanged, and a terminal gets it escaped.
    assert "\x9b" in (await shardctl(f"shard {command}")).out
    monkeypatch.setattr("tests.client.cli_run.OutputStream", FakeTerminal)
    out = (await shardctl(f"shard {command}")).out
    assert "\\u009b2J" in out
    byte_order_mark = "\ufeff"  # begins a CSV export that is not plain ASCII
    assert out.replace("\n", "").lstrip(byte_order_mark).isprintable()
