"""Contract tests for PySyncObj, the Raft library that the consensus package builds on.

The adapter and the engine use and override private names of the library, and replace its clock,
codec, log and snapshot store. These tests fail if a new version of the library changes any of that.
"""

import inspect
import re
from importlib.metadata import version
from pathlib import Path

import pysyncobj.serializer
import pysyncobj.syncobj
import pytest
from pysyncobj import SyncObj
from pysyncobj.journal import Journal
from pysyncobj.node import Node
from pysyncobj.serializer import Serializer
from pysyncobj.transport import Transport

import coordinator.consensus
from coordinator.consensus.base import adapter, codec
from coordinator.consensus.base.adapter import CallbackTransport, Member, use_clock
from coordinator.consensus.patches import engine
from coordinator.consensus.storage.memory_log import MemoryLog
from coordinator.consensus.storage.snapshots import SnapshotStore
from tests.consensus.harness import Harness

PACKAGE = Path(coordinator.consensus.__file__).parent
PRIVATE = re.compile(r"_SyncObj__(\w+)")
USED_PRIVATE_NAMES = sorted(
    {n for path in PACKAGE.rglob("*.py") for n in PRIVATE.findall(path.read_text())}
)

METHOD_ARGUMENT_COUNTS = {
    "applyLogEntries": 0,
    "connectedToAnyone": 0,
    "generateRaftTimeout": 0,
    "getEntries": 3,
    "sendAppendEntries": 0,
    "setCurrentTerm": 2,
    "setState": 1,
}
ATTRIBUTE_TYPES = {
    "connectedNodes": set,
    "lastResponseTime": dict,
    "noopIDx": (int, type(None)),
    "raftCommitIndex": int,
    "raftCurrentTerm": int,
    "raftElectionDeadline": float,
    "raftLastApplied": int,
    "raftLeader": (Node, type(None)),
    "raftLog": MemoryLog,
    "raftMatchIndex": dict,
    "raftNextIndex": dict,
    "raftState": int,
    "serializer": SnapshotStore,
    "transferInProgress": bool,
    "votedForNodeId": (str, type(None)),
}


def test_the_pysyncobj_version_is_the_expected_one():
    assert version("pysyncobj") == pysyncobj.version.VERSION == adapter.VERSION_EXPECTED == "0.3.17"


def test_only_the_adapter_and_the_engine_import_pysyncobj():
    importers = {
        path.name
        for path in PACKAGE.rglob("*.py")
        if re.search(r"^(from|import) pysyncobj", path.read_text(), re.MULTILINE)
    }
    assert importers == {"adapter.py", "engine.py"}


def test_every_private_name_used_is_covered_here():
    assert set(USED_PRIVATE_NAMES) <= set(METHOD_ARGUMENT_COUNTS) | set(ATTRIBUTE_TYPES)
    assert len(USED_PRIVATE_NAMES) >= 20  # the source scan does find the names


@pytest.mark.parametrize("name", sorted(set(USED_PRIVATE_NAMES) & set(METHOD_ARGUMENT_COUNTS)))
def test_the_private_method_exists_with_its_arguments(name):
    method = getattr(SyncObj, f"_SyncObj__{name}")
    # Plus `self`.
    assert len(inspect.signature(method).parameters) == METHOD_ARGUMENT_COUNTS[name] + 1


@pytest.mark.parametrize("name", sorted(set(USED_PRIVATE_NAMES) & set(ATTRIBUTE_TYPES)))
def test_the_private_attribute_exists_with_its_type_and_the_library_uses_it(name):
    harness = Harness()
    harness.lead()
    assert isinstance(getattr(harness.engine, f"_SyncObj__{name}"), ATTRIBUTE_TYPES[name])
    assert f"self.__{name}" in inspect.getsource(SyncObj)


OVERRIDDEN = (
    "applyLogEntries",
    "connectedToAnyone",
    "generateRaftTimeout",
    "getEntries",
    "sendAppendEntries",
)


def test_the_library_calls_every_overridden_method():
    source = inspect.getsource(SyncObj)
    for name in OVERRIDDEN:
        assert f"self.__{name}(" in source
        assert f"_SyncObj__{name}" in vars(engine.Engine)


def test_the_library_reads_its_clock_and_its_codec_through_the_patched_names():
    assert pysyncobj.syncobj.monotonicTime.__module__ == adapter.__name__
    assert pysyncobj.syncobj.pickle is codec.PickleReplacement
    assert pysyncobj.serializer.pickle is codec.PickleReplacement
    use_clock(lambda: 1234.5)
    assert pysyncobj.syncobj.monotonicTime() == 1234.5
    source = inspect.getsource(pysyncobj.syncobj)
    assert "monotonicTime()" in source
    assert not re.search(r"\btime\.(time|monotonic)\(", source)


def test_the_library_uses_randomness_only_where_it_is_overridden():
    source = inspect.getsource(pysyncobj.syncobj)
    assert source.count("random.") == 1
    assert "random.random()" in inspect.getsource(SyncObj._SyncObj__generateRaftTimeout)


def method_names(cls):
    return {n for n, value in vars(cls).items() if callable(value) and n != "__init__"}


def test_the_log_implements_the_journal_interface():
    assert method_names(Journal) <= method_names(MemoryLog)


def test_the_snapshot_store_implements_the_serializer_interface():
    assert method_names(Serializer) <= method_names(SnapshotStore)


def test_the_callback_transport_implements_the_transport_interface():
    called = set(re.findall(r"self\.__transport\.(\w+)", inspect.getsource(SyncObj)))
    assert called <= set(dir(CallbackTransport))
    assert issubclass(CallbackTransport, Transport)


def test_the_message_types_of_the_library_are_all_known():
    source = inspect.getsource(pysyncobj.syncobj)
    types = set(re.findall(r"'type': '(\w+)'", source)) | set(
        re.findall(r"message\['type'\] == '(\w+)'", source)
    )
    assert types <= set(codec.REQUIRED_FIELDS)


def test_members_are_equal_by_name_and_hash_alike_in_every_process():
    assert Member("n1") == Member("n1") == Node("n1")
    assert Member("n1") != Member("n2")
    assert hash(Member("n1")) == ord("n") + ord("1")  # not the salted `str` hash


def test_the_library_result_codes_have_the_expected_values():
    reasons = (
        adapter.SUCCESS,
        adapter.DISCARDED,
        adapter.NOT_LEADER,
        adapter.UNKNOWN_OUTCOME,
    )
    assert reasons == (0, 3, 4, 7)


def test_a_repeated_library_log_line_appears_once():
    limit = adapter.RateLimitFilter(interval_s=60)
    record = adapter.logger.makeRecord("x", 40, "f", 1, "again %d", (1,), None)
    other = adapter.logger.makeRecord("x", 40, "f", 1, "other", (), None)
    assert [limit.filter(r) for r in (record, record, other, record)] == [True, False, True, False]
