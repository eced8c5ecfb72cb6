"""Data stored by a release is read without loss and replays to the same state.

The fixtures were recorded by running each release; see `recorder/`. The comparisons allow new
fields. A snapshot is a list of *parts*, each a tag and its rows, and `image()` is the copy of the
state from which it is written. A *journal* is a node's SQLite file of Raft state.
"""

import contextlib
import random
import socket

import msgspec
import pytest

from coordinator.consensus import ConsensusConfig, ConsensusNode
from coordinator.consensus.storage.sqlite import JournalRefused, open_journal
from coordinator.core.model.load_checkpoint import unpack_chunk
from coordinator.core.planner import run_to_completion
from coordinator.store.codec import FORMATS, encode_snapshot
from coordinator.store.digests import compute_digest
from coordinator.store.store import StateMachine
from shard_coordinator import Owner, Router
from shard_coordinator.routing.table_file import read_table
from tests.compat.compare import lost_or_changed_values, snapshot_tables
from tests.compat.format_script import formats_by_path
from tests.compat.release import (
    VERSIONS,
    read_fixture,
    read_fixture_of_each_release,
    versions_and_keys,
)
from tests.ports import free_ports
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.store.encoding import decode_snapshot
from tests.waiting import until

# Each constant maps a version to its fixture.
COMMANDS = read_fixture_of_each_release("commands.msgpack.gz")
"""Encoded samples of each command type, by its tag in the log."""
SNAPSHOTS = read_fixture_of_each_release("snapshot.msgpack.gz")
"""A snapshot's encoded "parts". For comparison, "shards" and "tenures" list those rows decoded.
"loads" has an encoded "chunk" of a load checkpoint, and the "entries" that it decodes to."""
REPLAYS = read_fixture_of_each_release("replays.msgpack.gz")
"""Named sequences of steps. A step has a log "entry" and the "outcome" of applying it. Some steps
also have a snapshot of the resulting "state"."""
JOURNALS = read_fixture_of_each_release("journal.msgpack.gz")
"""The "files" of a node's journal, and what they must restore: a snapshot of the "state", the Raft
"term" and "applied_index", and the "notes", which are named values such as the cluster ID."""
FORMATS_BY_PATH = read_fixture_of_each_release("formats.json")
"""The format that introduced each command, field and enum value."""

each_release = pytest.mark.parametrize("version", VERSIONS)


def heavy_unless_newest(version, *values):
    """Return the parameters of a test that `make test` runs for the newest release only."""
    return pytest.param(
        version, *values, marks=() if version == VERSIONS[-1] else pytest.mark.heavy
    )


def as_plain_data(value):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value))


def digest_of(state):
    """The hash by which nodes check that their replicas are equal."""
    return run_to_completion(compute_digest(state.image()))


def without_message(outcome):
    """Error messages may be reworded; reasons and causes may not."""
    return {key: value for key, value in outcome.items() if key != "detail"}


def tag_of(table_name):
    _namespace, _, tag = table_name.rpartition(":")
    return tag


def assert_replayed_state(version, recorded_parts, machine):
    """Check that `machine` holds everything in the recorded snapshot, and no extra rows."""
    # Tables are named "NAMESPACE:TAG", or ":TAG" if they belong to the whole cluster.
    expected, actual = snapshot_tables(recorded_parts), snapshot_tables(machine.parts())
    # The table ":once" stores the outcomes of commands with an idempotency key.
    for row in expected.get(":once", ()):
        if row["refused"]:
            row["refused"] = without_message(row["refused"])
    # A release omits its empty tables, which must stay empty. Newer kinds of table are ignored.
    released_tags = {tag_of(name) for name in snapshot_tables(SNAPSHOTS[version]["parts"])}
    for name in actual:
        if tag_of(name) in released_tags:
            expected.setdefault(name, [])
    assert lost_or_changed_values(expected, actual) == []


@pytest.mark.parametrize(("version", "tag"), versions_and_keys(COMMANDS))
def test_command_keeps_its_format_tag_and_fields(version, tag):
    for payload in COMMANDS[version][tag]:
        format_number, entry = FORMATS.decode(payload)
        written = FORMATS.encode(entry, format_number)
        assert (
            lost_or_changed_values(msgspec.msgpack.decode(payload), msgspec.msgpack.decode(written))
            == []
        )


@pytest.mark.parametrize("version", FORMATS_BY_PATH)
def test_nothing_is_added_to_a_released_format(version):
    """The release announces these formats, so it would be sent data that it cannot read."""
    recorded = FORMATS_BY_PATH[version]
    newest = max(recorded.values())
    assert {path: since for path, since in formats_by_path().items() if since <= newest} == recorded


@pytest.mark.heavy
@each_release
def test_snapshot_keeps_every_field(version):
    recorded = SNAPSHOTS[version]["parts"]
    written = encode_snapshot(decode_snapshot(recorded).image())
    assert lost_or_changed_values(snapshot_tables(recorded), snapshot_tables(written)) == []


@pytest.mark.heavy
@each_release
@pytest.mark.parametrize("table", ["shards", "tenures"])
def test_positional_columns_are_read_into_the_same_fields(version, table):
    """Shards and tenures (past ownerships) are stored as arrays without field names."""
    recorded_rows = SNAPSHOTS[version][table]
    field_names = recorded_rows[0].keys()
    namespaces = decode_snapshot(SNAPSHOTS[version]["parts"]).image().namespaces
    rows = [row for namespace in namespaces for row in getattr(namespace, table)]
    actual = [{name: getattr(row, name) for name in field_names} for row in rows]
    assert lost_or_changed_values(recorded_rows, as_plain_data(actual)) == []


@each_release
def test_load_checkpoint_is_readable(version):
    loads = SNAPSHOTS[version]["loads"]
    assert as_plain_data(unpack_chunk(loads["chunk"])) == loads["entries"]


@pytest.mark.parametrize(
    ("version", "name"), [heavy_unless_newest(*pair) for pair in versions_and_keys(REPLAYS)]
)
def test_entries_replay_to_the_recorded_outcomes_and_state(version, name):
    machine = StateMachine()
    for index, step in enumerate(REPLAYS[version][name], 1):
        outcome = as_plain_data(machine.apply(index, step["entry"]))
        changes = lost_or_changed_values(without_message(step["outcome"]), outcome)
        assert changes == [], f"entry {index}: {msgspec.msgpack.decode(step['entry'])}"
        if "state" in step:
            assert_replayed_state(version, step["state"], machine)
            # After an upgrade, one node may replay what another loads from a released snapshot.
            assert digest_of(decode_snapshot(step["state"])) == digest_of(machine.state)


def restore_journal(version, folder, ending):
    """Write the files that the recorded node left when it "stopped" or "crashed" (`ending`)."""
    folder.mkdir(mode=0o700, exist_ok=True)
    for name, data in JOURNALS[version]["files"][ending].items():
        (folder / name).touch(0o600)
        (folder / name).write_bytes(data)


@pytest.mark.heavy
@each_release
@pytest.mark.parametrize("ending", ["stopped", "crashed"])
async def test_journal_restores_the_recorded_state(tmp_path, version, ending):
    restore_journal(version, tmp_path, ending)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    config = ConsensusConfig(
        name="n1",
        peers={"n1": address},
        api_url=f"http://{address}",
        storage_dir=str(tmp_path),
        # A single node waits for no peer, so short timeouts are safe on a busy machine.
        election_timeout_s=(0.05, 0.06),
        fallback_timeout_s=0.04,
        ping_interval_s=0.01,
        tick_interval_s=0.01,
    )
    machine = StateMachine()
    node = ConsensusNode(config, machine, rng=random.Random())
    await node.start()
    try:
        # The node elects itself and commits a new entry, so it has replayed all recorded ones.
        await until(lambda: node.status().applied_index > JOURNALS[version]["applied_index"])
        # The node continued from the stored term.
        assert node.status().term > JOURNALS[version]["term"]
        assert_replayed_state(version, JOURNALS[version]["state"], machine)
    finally:
        await node.stop()


@pytest.mark.parametrize("version", VERSIONS[VERSIONS.index("0.5.0") :])
def test_the_released_commit_record_reveals_lost_entries(tmp_path, version):
    restore_journal(version, tmp_path, "crashed")
    write_ahead_log = tmp_path / "journal.sqlite-wal"
    write_ahead_log.write_bytes(write_ahead_log.read_bytes()[:4096])
    journal = open_journal(str(tmp_path), "n1")
    with contextlib.closing(journal), pytest.raises(JournalRefused, match="lost"):
        journal.load()


@pytest.mark.parametrize("version", [heavy_unless_newest(version) for version in VERSIONS])
async def test_server_starts_on_the_journal_and_accepts_writes(tmp_path, version):
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes, size=1, has_journal=True)
        restore_journal(version, nodes.journal_dir("n1"), "stopped")
        try:
            # The release has already recovered this journal with `--force-new-cluster FORMER_ID`.
            # Repeating that option after the upgrade must not start yet another cluster.
            former_id = JOURNALS[version]["notes"]["forced"]
            await nodes.start("n1", "--force-new-cluster", former_id)
            await nodes.create_namespace_with_retries("after-upgrade", timeout_s=30)
            status = await until(lambda: nodes.cluster_view("n1"))
            assert status.cluster_id == JOURNALS[version]["notes"]["cluster_id"]
        finally:
            await nodes.close_connections()


@each_release
async def test_router_serves_the_table_file_during_an_outage(tmp_path, version):
    """A router can save its routing table in a file, to use it when it starts without a node."""
    path = tmp_path / "table.json"
    path.write_bytes(read_fixture("table_file.json.gz", version))
    recorded = msgspec.json.decode(path.read_bytes())["table"]
    assert lost_or_changed_values(recorded, as_plain_data(read_table(path, "jobs"))) == []
    # A port that is bound but not listening refuses every connection.
    with socket.socket() as unreachable:
        unreachable.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unreachable.getsockname()[1]}"
        async with Router([url], namespace="jobs", table_file=path) as router:
            # These are the values that `recorder/records.py` wrote into the file.
            assert router.owner("zürich") == Owner(
                key="zürich",
                executor="a",
                epoch=2**53 - 1,
                address="a:80",
                host="host-a",
                zone="zone-a",
                moving_to="b",
                moving_to_address="b:80",
            )
            assert router.is_parked("parked")
