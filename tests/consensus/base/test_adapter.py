"""Contract tests for PySyncObj, the Raft library that the consensus package builds on.

Two of our modules touch the library. `adapter` replaces its clock and codec, and supplies its
transport and its node class, `Member`. `engine` subclasses `SyncObj`, whose private names it uses
and overrides. These tests read the library's source, and fail if a new version changes any of that.

The last tests cover the adapter's own parts: `Member`, its result codes and its log filter.
"""

import inspect
import logging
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
PACKAGE_SOURCES = {path: path.read_text() for path in PACKAGE.rglob("*.py")}
LIBRARY_SOURCE = inspect.getsource(pysyncobj.syncobj)
SYNCOBJ_SOURCE = inspect.getsource(SyncObj)

# Python stores the private name `__x` of the class `SyncObj` as `_SyncObj__x`.
USED_PRIVATE_NAMES = set(re.findall(r"_SyncObj__(\w+)", "\n".join(PACKAGE_SOURCES.values())))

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
        for path, source in PACKAGE_SOURCES.items()
        if re.search(r"^(from|import) pysyncobj", source, re.MULTILINE)
    }
    assert importers == {"adapter.py", "engine.py"}


def test_every_private_name_used_is_covered_here():
    assert set(METHOD_ARGUMENT_COUNTS) | set(ATTRIBUTE_TYPES) >= USED_PRIVATE_NAMES
    assert len(USED_PRIVATE_NAMES) >= 20  # the source scan does find the names


@pytest.mark.parametrize("name", sorted(USED_PRIVATE_NAMES & set(METHOD_ARGUMENT_COUNTS)))
def test_the_private_method_exists_with_its_arguments(name):
    method = getattr(SyncObj, f"_SyncObj__{name}")
    _self, *arguments = inspect.signature(method).parameters
    assert len(arguments) == METHOD_ARGUMENT_COUNTS[name]


@pytest.fixture
def leader_engine() -> engine.Engine:
    """Our subclass of `SyncObj`, in a member that has won an election."""
    harness = Harness()
    harness.become_leader()
    return harness.engine


@pytest.mark.parametrize("name", sorted(USED_PRIVATE_NAMES & set(ATTRIBUTE_TYPES)))
def test_the_private_attribute_exists_with_its_type_and_the_library_uses_it(leader_engine, name):
    assert isinstance(getattr(leader_engine, f"_SyncObj__{name}"), ATTRIBUTE_TYPES[name])
    assert f"self.__{name}" in SYNCOBJ_SOURCE


OVERRIDDEN_METHODS = (
    "applyLogEntries",
    "connectedToAnyone",
    "generateRaftTimeout",
    "getEntries",
    "sendAppendEntries",
)


def test_the_library_calls_every_overridden_method():
    for name in OVERRIDDEN_METHODS:
        assert f"self.__{name}(" in SYNCOBJ_SOURCE
        assert f"_SyncObj__{name}" in vars(engine.Engine)


def test_the_library_reads_only_the_clock_that_the_adapter_installs():
    assert pysyncobj.syncobj.monotonicTime.__module__ == adapter.__name__
    use_clock(lambda: 1234.5)
    assert pysyncobj.syncobj.monotonicTime() == 1234.5
    assert "monotonicTime()" in LIBRARY_SOURCE
    assert not re.search(r"\btime\.(time|monotonic)\(", LIBRARY_SOURCE)


def test_the_library_uses_our_codec_in_place_of_pickle():
    assert pysyncobj.syncobj.pickle is codec.PickleReplacement
    assert pysyncobj.serializer.pickle is codec.PickleReplacement


def test_the_library_uses_randomness_only_where_it_is_overridden():
    assert LIBRARY_SOURCE.count("random.") == 1
    assert "random.random()" in inspect.getsource(SyncObj._SyncObj__generateRaftTimeout)


def method_names(cls):
    return {name for name, value in vars(cls).items() if callable(value) and name != "__init__"}


def test_the_log_implements_the_journal_interface():
    assert method_names(Journal) <= method_names(MemoryLog)


def test_the_snapshot_store_implements_the_serializer_interface():
    assert method_names(Serializer) <= method_names(SnapshotStore)


def test_the_callback_transport_implements_the_transport_interface():
    called = set(re.findall(r"self\.__transport\.(\w+)", SYNCOBJ_SOURCE))
    assert called  # the source scan does find the calls
    assert called <= set(dir(CallbackTransport))
    assert issubclass(CallbackTransport, Transport)


def test_the_message_types_of_the_library_are_all_known():
    sent_types = re.findall(r"'type': '(\w+)'", LIBRARY_SOURCE)
    handled_types = re.findall(r"message\['type'\] == '(\w+)'", LIBRARY_SOURCE)
    assert sent_types
    assert handled_types
    assert {*sent_types, *handled_types} <= set(codec.REQUIRED_FIELDS)


def test_members_are_equal_by_name_and_hash_alike_in_every_process():
    assert Member("n1") == Member("n1") == Node("n1")
    assert Member("n1") != Member("n2")
    assert hash(Member("n1")) == ord("n") + ord("1")  # not the salted `str` hash


def test_the_library_result_codes_have_the_expected_values():
    assert adapter.SUCCESS == 0
    assert adapter.DISCARDED == 3
    assert adapter.NOT_LEADER == 4
    assert adapter.UNKNOWN_OUTCOME == 7


def test_a_repeated_library_log_line_appears_once():
    rate_limit = adapter.RateLimitFilter(interval_s=60)
    repeated = logging.makeLogRecord({"msg": "again %d", "args": (1,)})
    other = logging.makeLogRecord({"msg": "other"})
    assert rate_limit.filter(repeated)
    assert not rate_limit.filter(repeated)
    assert rate_limit.filter(other)
    assert not rate_limit.filter(repeated)
