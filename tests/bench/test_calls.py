"""The benchmark of typed calls counts what it calls, and notices a change that was not saved."""

import pytest

from bench.baselines.installed import REDIS
from bench.calls import command
from bench.calls.contenders import Contender


@pytest.mark.parametrize(("is_batch", "is_blocking"), [(False, False), (True, False), (True, True)])
async def test_a_turn_divides_the_servers_cpu_by_the_keys_that_were_called(is_batch, is_blocking):
    called = []

    def call(target, value):
        assert len(value) == 7
        called.extend(target if is_batch else [target])

    async def call_async(target, value):
        call(target, value)

    contender = Contender(
        call if is_blocking else call_async, lambda: len(called) * 5e-6, is_batch, is_blocking
    )
    turn = await command.take_turn(contender, command.Workload("", 4, 7, {}), ["a", "b"], 0.0)
    assert sorted(called) == sorted("ab" * (4 if is_batch else 2))
    assert (turn.calls, turn.server_us) == (len(called), pytest.approx(5))


async def measure(folder, workloads):
    names = list(command.CONTENDERS)
    return await command.measure(folder, workloads, names, rounds=1, seconds=0.05, key_count=20)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.skipif(not REDIS.is_installed, reason="needs Redis")
async def test_every_contender_is_measured(tmp_path):
    pytest.importorskip("grpc")
    pytest.importorskip("hiredis")
    result = await measure(
        tmp_path, ["64", "batch", "read", "saved", "saved-large", "once", "rest"]
    )
    assert result.failures == []
    assert [tuple(line[:2]) for line in result.tables["calls"].lines] == [
        ("64 callers", "Redis"),
        ("A plain `def` handler", "`ask`"),
        ("`blocking.Router.ask`", "Redis, blocking"),
        ("`ask_many`", "A Redis pipeline"),
        ("`read_only` on a store", "`ask`"),
        ("A saved change", "An `UPDATE` for each"),
        ("A transaction on 10 B", "A direct change"),
        ("A transaction on 10 KB", "A direct change"),
        ("With `once`", "A transaction for each"),
        ("40 shards of 10 B at rest", ""),
        ("20 shards of 10 KB at rest", ""),
    ]
    costs = {label: "".join(cells) for label, *cells in result.tables["calls-costs"].lines}
    ways = command.CONTENDERS.values()
    assert costs.keys() == {way.label for way in ways if way.server not in command.WITH_DATABASE}
    assert all(float(cell.replace(",", "")) > 0 for cell in costs.values())


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_a_change_that_the_database_lacks_fails_the_run(tmp_path, monkeypatch):
    read = command.read_saved_counts
    monkeypatch.setattr(command, "read_saved_counts", lambda *table: read(*table) | {"0": 0})
    (failure,) = (await measure(tmp_path, ["saved"])).failures
    assert "changes were answered, but PostgreSQL has" in failure


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.skipif(not REDIS.is_installed, reason="needs Redis")
async def test_every_kind_of_stream_is_measured(tmp_path):
    pytest.importorskip("grpc")
    size = {"rounds": 1, "seconds": 0.05, "key_count": 20}
    result = await command.measure(tmp_path, [], [], streams=list(command.KINDS), **size)
    lines = result.tables["streams"].lines
    assert [line[0] for line in lines] == [label.format(100) for label in command.KINDS.values()]
    assert all(float(line[1].split()[0].replace(",", "")) > 0 for line in lines)


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_every_kind_of_message_is_measured(tmp_path):
    size = {"rounds": 1, "seconds": 0.05, "key_count": 2}
    result = await command.measure(tmp_path, [], [], messages=command.MESSAGE_KINDS, **size)
    running, new, _, waiting = result.tables["messages"].lines
    assert all(row[1].endswith(" /s") for row in (running, new))
    assert (waiting[0], waiting[-1]) == ("2,000 are waiting", "1")
