"""Reads the holds, warnings and notices that operators get for a world."""

import re
import shlex

from coordinator.core.failures.decisions.readiness import count_regressions
from coordinator.core.queries.conditions.model import Severity
from coordinator.core.queries.holds import remedy
from coordinator.core.tracking.intake import record_heartbeat
from tests.client.cli_run import commands_by_name
from tests.core.controller_world import World
from tests.core.heartbeat_fields import with_fields
from tests.core.queries.world_queries import current_holds


def regressions(world):
    namespace, soft = world.namespace, world.soft_state
    counts = {name: count_regressions(namespace, soft, name) for name in namespace.executors}
    return {name: count for name, count in counts.items() if count}


def holds_by_name(world: World):
    """The current holds. Also checks the advice that operators get for each."""
    holds = current_holds(world)
    for hold in holds:
        assert_advice_uses_real_commands(hold.reason)
        unnamed = re.findall(r" (KEY|JOB|NAME|ID)\b", remedy("jobs", hold.reason, hold.names))
        assert set(unnamed) <= names_left_to_the_operator(hold), hold
    return {f"{hold.kind}/{hold.reason}": hold for hold in holds}


def names_left_to_the_operator(hold):
    """The placeholders in a hold's advice that the leader cannot fill in."""
    if hold.reason == "crashes":
        return {"KEY"}  # only the operator can choose the shard that is risked on such an executor
    if hold.reason in ("jobs_failing", "job_widespread"):
        # An executor's report may lack the job's name, or the shards for which it fails.
        mentions = {"JOB": "Job ", "KEY": ", such as "}
        return {name for name, mention in mentions.items() if mention not in hold.message}
    return set()


def assert_advice_uses_real_commands(reason):
    """Assert that the `shardctl` commands and options in a hold's advice exist."""
    advice = remedy("jobs", reason)  # for a namespace named "jobs"
    for command_line in re.findall(r"`shardctl (?:-n jobs )?(.*?)`", advice):
        group, verb, *arguments = shlex.split(command_line)
        command = commands_by_name()[f"{group} {verb}"]
        known_options = {option for param in command.params for option in param.opts}
        assert {word for word in arguments if word.startswith("--")} <= known_options


def warning(world: World, kind: str) -> str:
    hold = holds_by_name(world).get(f"{kind}/{kind}")
    assert hold is None or hold.needs_attention
    return "" if hold is None else hold.message


def notice(world: World, name: str) -> str:
    hold = holds_by_name(world).get(name)
    assert hold is None or hold.severity is Severity.NOTICE
    return "" if hold is None else hold.message


def send_heartbeat(world: World, executor: str, **fields) -> None:
    heartbeat = with_fields(world._next_heartbeat(world.executors[executor]), **fields)
    record_heartbeat(world.namespace, world.soft_state, heartbeat)
