"""The Shard Coordinator client kit.

    Executor      runs the shards assigned to this process; its callbacks receive a `Shard`
    LoadRecorder  measures the CPU use of each shard
    run_command   runs a program for a shard, and ends it before the lease does
    Router        takes a call or a batch to the shards' owners, by a local routing table
    Switchboard   handles a request locally or forwards it to the shard's owner
    Stored        loads, saves and drops state per key; `SqlStore` is one for a SQL table
    Operator      inspects and administers the cluster

See also the `blocking`, `errors`, `fencing` and `testing` modules.
"""

import importlib as _importlib
import typing as _typing

if _typing.TYPE_CHECKING:
    from shard_coordinator.admin.operator import Operator
    from shard_coordinator.admin.transfer.records import ShardRecord
    from shard_coordinator.command.runner import run_command
    from shard_coordinator.errors import (
        BadAnswer,
        BadFile,
        CallFailed,
        CallRefused,
        Conflict,
        Contended,
        FencedOut,
        Forbidden,
        IncarnationClosed,
        Invalid,
        LeaseLost,
        Misdirected,
        NoLeader,
        NotFound,
        OutcomeUnknown,
        Overloaded,
        PreconditionFailed,
        RateLimited,
        Recovering,
        Refused,
        ShardCoordinatorError,
        ShardParked,
        StreamInterrupted,
        TimedOut,
        Unassigned,
        Unauthenticated,
        Unavailable,
        Unreachable,
    )
    from shard_coordinator.executor.executor import Executor
    from shard_coordinator.executor.health.report import Health
    from shard_coordinator.network.connection import Access
    from shard_coordinator.network.tls_files import TlsFiles
    from shard_coordinator.ownership.lease import LeaseState
    from shard_coordinator.ownership.load import LoadRecorder
    from shard_coordinator.ownership.shard import Shard
    from shard_coordinator.routing.asks import AskResults
    from shard_coordinator.routing.batches import BatchResult
    from shard_coordinator.routing.interceptors import Call
    from shard_coordinator.routing.methods import Method
    from shard_coordinator.routing.router import Router
    from shard_coordinator.routing.streams import Stream
    from shard_coordinator.routing.table import Owner
    from shard_coordinator.stored import SqlStore, Stored
    from shard_coordinator.switchboard import Switchboard
    from shard_coordinator.wire.hashing import shard_for

__all__ = [
    "Access",
    "AskResults",
    "BadAnswer",
    "BadFile",
    "BatchResult",
    "Call",
    "CallFailed",
    "CallRefused",
    "Conflict",
    "Contended",
    "Executor",
    "FencedOut",
    "Forbidden",
    "Health",
    "IncarnationClosed",
    "Invalid",
    "LeaseLost",
    "LeaseState",
    "LoadRecorder",
    "Method",
    "Misdirected",
    "NoLeader",
    "NotFound",
    "Operator",
    "OutcomeUnknown",
    "Overloaded",
    "Owner",
    "PreconditionFailed",
    "RateLimited",
    "Recovering",
    "Refused",
    "Router",
    "Shard",
    "ShardCoordinatorError",
    "ShardParked",
    "ShardRecord",
    "SqlStore",
    "Stored",
    "Stream",
    "StreamInterrupted",
    "Switchboard",
    "TimedOut",
    "TlsFiles",
    "Unassigned",
    "Unauthenticated",
    "Unavailable",
    "Unreachable",
    "run_command",
    "shard_for",
]

# Each name is imported at its first use, because the node and both commands import this package
# for a few helpers. The names that are not listed here are in `errors`.
_MODULES = {
    "Access": "network.connection",
    "AskResults": "routing.asks",
    "BatchResult": "routing.batches",
    "Executor": "executor.executor",
    "Health": "executor.health.report",
    "LeaseState": "ownership.lease",
    "LoadRecorder": "ownership.load",
    "Call": "routing.interceptors",
    "Method": "routing.methods",
    "Operator": "admin.operator",
    "Owner": "routing.table",
    "Router": "routing.router",
    "Stream": "routing.streams",
    "Shard": "ownership.shard",
    "ShardRecord": "admin.transfer.records",
    "SqlStore": "stored",
    "Stored": "stored",
    "Switchboard": "switchboard",
    "TlsFiles": "network.tls_files",
    "run_command": "command.runner",
    "shard_for": "wire.hashing",
}


def _import_attribute(name: str) -> object:
    """Import a public name, or a submodule as in `shard_coordinator.errors.NotFound`."""
    if name in __all__:
        module = _importlib.import_module(f"{__name__}.{_MODULES.get(name, 'errors')}")
        return globals().setdefault(name, getattr(module, name))
    if name.isidentifier() and not name.startswith("_"):
        try:
            return _importlib.import_module(f"{__name__}.{name}")
        except ModuleNotFoundError as missing:
            if missing.name != f"{__name__}.{name}":
                raise
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not _typing.TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _import_attribute
