"""Resolves the `client.*` modules and names of release 0.1.0 to `shard_coordinator`."""

import importlib
import importlib.abc
import importlib.util
import pkgutil
import sys
from functools import partial
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Final, cast

# Released location under `client` -> current location under `shard_coordinator`.
# Every released module has an entry. A "module:Name" entry is needed only for a name that was
# renamed, or that did not move with its module.
ALIASES: Final = {
    "assignments": "executor.session.assignments",
    "assignments:AssignmentPolls": "executor.session.assignments:AssignmentPoller",
    "blocking": "blocking",
    "bodies": "executor.runs.generators",
    "bodies:ShardBodies": "executor.runs.code:ShardCode",
    "bodies:ShardBody": "executor.runs.generators:ShardGenerator",
    "call": "calls",
    "call:change": "calls:mutation",
    "call:look": "calls:read_from_leader",
    "call:segment": "calls:quote_segment",
    "call:within": "calls:namespace_path",
    "callbacks": "_support.user_code.callbacks",
    "callbacks:called": "_support.user_code.callbacks:run_callback",
    "callbacks:error_of_call": "_support.user_code.callbacks:try_callback",
    "callbacks:is_being_ended": "_support.user_code.callbacks:is_cancelling",
    "callbacks:end_tasks": "_support.user_code.callbacks:cancel_tasks",
    "calls": "calls",
    "cli": "cli",
    "cli.access": "cli.session",
    "cli.asking": "cli.prompts",
    "cli.balance": "cli.commands.balance",
    "cli.cluster": "cli.commands.cluster",
    "cli.completion": "cli.commands.completion",
    "cli.drains": "cli.commands.drains",
    "cli.events": "cli.commands.events",
    "cli.events:ORDERS_LOOKED_AT": "cli.commands.events:UNDO_SEARCH_LIMIT",
    "cli.events:SHORT": "cli.commands.events:TOP_LEVEL_COMMANDS",
    "cli.executors": "cli.commands.executors",
    "cli.faults": "cli.errors",
    "cli.faults:status_of": "cli.errors:exit_code",
    "cli.faults:told": "cli.errors:format_error",
    "cli.main": "cli.main",
    "cli.namespaces": "cli.commands.namespaces",
    "cli.namespaces:parsed_policy": "cli.commands.namespaces:parse_policy",
    "cli.outages": "cli.commands.mass_failure",
    "cli.output": "cli.output",
    "cli.output:Shape": "cli.output:TableLayout",
    "cli.output:aligned": "cli.output:align_columns",
    "cli.output:listed": "cli.output:format_list",
    "cli.output:of": "cli.output:field_column",
    "cli.output:shown": "cli.output:format_item",
    "cli.profiles": "cli.profiles",
    "cli.profiles:chosen": "cli.profiles:selected_profile",
    "cli.profiles:folder": "cli.profiles:config_directory",
    "cli.profiles:profiles": "cli.profiles:read_profiles",
    "cli.progress": "cli.waits",
    "cli.progress:Show": "cli.waits:ProgressCallback",
    "cli.root": "cli.commands.root",
    "cli.session": "cli.session",
    "cli.session:Body": "cli.session:Handler",
    "cli.session:foretold": "cli.session:describe_dry_run",
    "cli.session:note": "cli.session:print_status",
    "cli.session:say": "cli.session:print_data",
    "cli.session:say_answer": "cli.session:print_raw",
    "cli.session:watched": "cli.session:with_watch",
    "cli.shards": "cli.commands.shards",
    "cli.times": "cli.times",
    "cli.times:MOMENT": "cli.times:TIMESTAMP",
    "cli.times:Moment": "cli.times:Timestamp",
    "cli.times:moment_of": "cli.times:parse_time",
    "cli.waits": "cli.waits",
    "cli.waits:arrived": "cli.waits:wait_moved",
    "cli.waits:drained": "cli.waits:wait_drained",
    "cli.waits:parked": "cli.waits:wait_parked",
    "cli.waits:undrained": "cli.waits:wait_undrained",
    "clock": "_support.clock",
    "clock:judge_by": "_support.clock:override_clock",
    "connection": "connection",
    "endpoints": "_support.connection.endpoints",
    "endpoints:checked_url": "_support.connection.endpoints:normalize_url",
    "endpoints:SHUN_S": "_support.connection.endpoints:AVOID_S",
    "endpoints:SHUNNED_MAX": "_support.connection.endpoints:AVOIDED_MAX",
    "errors": "errors",
    "examples": "examples",
    "examples.front": "examples.frontend",
    "examples.front:Front": "examples.frontend:Frontend",
    "examples.front:SENT_ON": "examples.frontend:FORWARDED_BY",
    "examples.front:arguments": "examples.frontend:parse_arguments",
    "examples.rate_limiter": "examples.rate_limiter",
    "examples.task_lists": "examples.task_lists",
    "examples.tenant_jobs": "examples.tenant_jobs",
    "executor": "executor.executor",
    "fencing": "fencing",
    "fencing.keyvalue": "fencing.keyvalue",
    "fencing.objects": "fencing.objects",
    "fencing.sql": "fencing.sql",
    "fencing.tokens": "fencing.tokens",
    "forks": "_support.forks",
    "forks:give_up_in_child": "_support.forks:register_after_fork",
    "hashing": "hashing",
    "heartbeats": "executor.session.heartbeats",
    "heartbeats:Heartbeats": "executor.session.heartbeats:HeartbeatSender",
    "keeper": "executor.shards.runner",
    "keeper:ShardCallbacks": "executor.runs.code:ShardCode",
    "keeper:ShardKeeper": "executor.shards.runner:ShardRunner",
    "lease": "lease",
    "leaving": "executor.shutdown",
    "leaving:Farewell": "executor.shutdown:GracefulShutdown",
    "leaving:checked_return": "executor.shutdown:validate_back_within",
    "lifecycle": "executor.shards.events",
    "lifecycle:Duty": "executor.shards.events:DesiredState",
    "lives": "executor.shards.local_shard",
    "lives:Life": "executor.shards.local_shard:LocalShard",
    "lives:Forgone": "executor.shards.local_shard:ReleasedEpochs",
    "lives:UNDER_WAY": "executor.shards.local_shard:IN_CALLBACK",
    "load": "load",
    "name_lock": "executor.crashes.name_lock",
    "operator": "operator",
    "operator_balance": "operator",
    "operator_balance:BalanceVerbs": "operator:Operator",
    "operator_balance:Sender": "operator:Operator",
    "operator_news": "operator",
    "operator_news:NewsVerbs": "operator:Operator",
    "operator_news:Watcher": "operator:Operator",
    "outlooks": "views",
    "parts": "executor.components",
    "parts:Parts": "executor.components:Components",
    "parts:assembled": "executor.components:build_components",
    "profile": "executor.session.profile",
    "protocol": "protocol",
    "reconcile": "executor.shards.reconciler",
    "retry": "_support.connection.retry",
    "retry:Pace": "_support.connection.retry:PollLimiter",
    "router": "router",
    "sampler": "executor.loads.sampling",
    "shard": "shard",
    "shard:Tenure": "shard:HandleState",
    "signals": "executor.loads.process_monitor",
    "signals:Signals": "executor.loads.process_monitor:ProcessMonitor",
    "switchboard": "switchboard",
    "table": "table",
    "table_file": "table_file",
    "testing": "testing",
    "testing.cluster": "testing.cluster",
    "testing.frozen": "testing.frozen",
    "testing.plugin": "testing.plugin",
    "testing.solo": "testing.node",
    "testing.solo:SoloClock": "testing.node:LoopClock",
    "testing.solo:SoloConsensus": "testing.node:SingleNodeConsensus",
    "testing.solo:SoloNode": "testing.node:InProcessNode",
    "testing.virtual_time": "testing.virtual_time",
    "testing.wire": "testing.wire",
    "token_file": "_support.connection.token_file",
    "token_file:LOOK_EVERY_S": "_support.connection.token_file:CHECK_INTERVAL_S",
    "transport": "transport",
    "views": "views",
}


def install(package: ModuleType) -> None:
    """Make the aliases available as submodules and attributes of the `client` package."""
    sys.meta_path.insert(0, _AliasImporter())
    vars(package)["__getattr__"] = partial(_import_submodule, "client")


def _target(name: str) -> str | None:
    package, _, location = name.partition(".")
    if package == "client" and location in ALIASES:
        return f"shard_coordinator.{ALIASES[location]}"
    return None


def _entries_under(prefix: str) -> list[str]:
    prefix = prefix.removeprefix("client.")
    return [entry.removeprefix(prefix) for entry in ALIASES if entry.startswith(prefix)]


def _import_submodule(package: str, name: str) -> ModuleType:
    if _target(f"{package}.{name}") is None:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")


class _AliasImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports an alias on first use, so that optional dependencies stay optional."""

    def find_spec(self, fullname: str, *_: object, **__: object) -> ModuleSpec | None:
        target = _target(fullname)
        # The user's own `client` package may have replaced this one since `install`.
        is_ours = getattr(sys.modules.get("client"), "_aliases", None) is not None
        if target is None or not is_ours or (spec := importlib.util.find_spec(target)) is None:
            return None
        is_package = bool(_entries_under(f"{fullname}."))
        alias = ModuleSpec(fullname, self, origin=spec.origin, is_package=is_package)
        alias.has_location = True
        return alias

    def exec_module(self, module: ModuleType) -> None:
        alias = module.__name__
        current = importlib.import_module(str(_target(alias)))
        renamed, submodules = _entries_under(f"{alias}:"), _entries_under(f"{alias}.")
        if not renamed and not submodules:
            sys.modules[alias] = current
            return
        # A separate module object keeps the released names out of the current module.
        names = vars(module)
        for name, value in vars(current).items():
            if names.get(name) is None and name not in submodules:
                names[name] = value
        for name in renamed:
            names[name] = pkgutil.resolve_name(str(_target(f"{alias}:{name}")))
        names["__getattr__"] = partial(_import_submodule, alias)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code that `python -m client...` runs."""
        spec = cast("ModuleSpec", importlib.util.find_spec(str(_target(fullname))))
        return cast("importlib.abc.InspectLoader", spec.loader).get_code(spec.name)
