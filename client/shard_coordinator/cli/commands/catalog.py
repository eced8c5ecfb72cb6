"""The top-level commands, each of which is imported only when it is used.

Most of them import aiohttp, and `run` imports the executor. `shardctl --help` needs neither,
because it prints the summaries from this table. A test compares them with the docstrings.
"""

import pkgutil
from collections import UserDict
from typing import Any, Final, NamedTuple

import click


class Entry(NamedTuple):
    """A command that has not been imported."""

    location: str
    """MODULE:NAME, in this package."""
    summary: str


COMMANDS: Final = {
    "backup": Entry(
        "transfer:backup", "Save and restore namespaces, policies, shards and operator actions."
    ),
    "balance": Entry("balance:balance", "Inspect, simulate and control load balancing."),
    "cluster": Entry("cluster:cluster", "Inspect and manage the coordinator nodes."),
    "completion": Entry("completion:completion", "Print a shell completion script."),
    "dashboard": Entry("dashboard:dashboard_command", "Print the dashboard's URL."),
    "drain": Entry("drains:drain", "Track drains of executors, hosts and zones."),
    "events": Entry("events:events", "Read the event log and undo operator actions."),
    "executor": Entry("executors:executor", "Manage executors, the processes that run shards."),
    "job": Entry("jobs:job", "List and run scheduled jobs."),
    "mass-failure": Entry(
        "mass_failure:mass_failure", "Manage failover when many executors are unresponsive."
    ),
    "message": Entry("messages:message", "List, retry and drop the stuck messages of `send`."),
    "namespace": Entry("namespaces:namespace", "Manage namespaces and their policies."),
    "pool": Entry("pools:pool", "Reserve executors for certain shards, and see which shards wait."),
    "run": Entry(
        "run:run", "Join as an executor, and keep a command running for each shard that it gets."
    ),
    # `transfer` adds `import` and `export` to the group that `shards` defines.
    "shard": Entry("transfer:shard", "Inspect, move, pin and park shards."),
    "status": Entry(
        "status:status_command",
        "Summarize the nodes, the namespaces, and anything that delays assignment or balancing.",
    ),
    "undo": Entry("events:undo_command", "Undo an operator action, by default the latest."),
    "watch": Entry("events:watch_command", "Print events as they occur, until interrupted."),
}


class _ImportedCommands(UserDict[str, click.Command]):
    """Holds a placeholder with the summary of each command, but returns the command itself."""

    def __getitem__(self, name: str) -> click.Command:
        if name not in COMMANDS:
            return self.data[name]
        command: click.Command = pkgutil.resolve_name(f"{__package__}.{COMMANDS[name].location}")
        return command


class CatalogGroup(click.Group):
    """A group of `COMMANDS`, and of any that are added to it."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        commands = _ImportedCommands(
            {name: click.Command(name, help=entry.summary) for name, entry in COMMANDS.items()}
        )
        self.commands = commands
        self._placeholders = click.Group(commands=commands.data)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands without importing them."""
        self._placeholders.format_commands(ctx, formatter)
