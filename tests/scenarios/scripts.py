"""Parses and runs the scenario scripts (`*.txt`), tracing what each command changes.

A script consists of blocks: one or more commands, `----`, and the expected trace. A trace shows
each command's outcome, the executors and shards that changed, and the namespace's revision. The
commands are:

- `fleet executors=N shards=N` starts with only the state machine. `world ...` adds a leader and
  simulated executors on a virtual clock. Both accept `lease=SECONDS`, `timeout=SECONDS` (for a
  release), `warmup` (a handoff's target prepares the shard first), `balance` (the balancer is on)
  and `open` (the kind of namespace). `world` accepts `version=NAME` for its executors.
- The verbs in `state_commands.py` apply one command to the state machine.
- The verbs in `world_actions.py` act on the leader or the simulated executors.
- `run SECONDS` advances the clock, and shows the leader's commands and the changes of owner.
- `events` prints the event log, `lose-cluster SECONDS` wipes the state of all nodes, and `proceed`
  lets the failover of a mass failure go ahead.

In a trace, `#3` is a shard's epoch. A shard is `overdue` if its owner missed the release timeout,
`kept for` an executor with a reservation, and has `strikes` for the failures that count against it.
An executor `waits for` its previous incarnation until that one can no longer act.
"""

from coordinator.core import commands
from coordinator.core.model.events import Event
from coordinator.core.model.policy import BalancerMode, HandoffPolicy, Policy
from coordinator.core.model.shard import Shard
from coordinator.core.model.types import (
    NamespaceKind,
)
from coordinator.core.ownership.decisions.mass_failure import proceed_command
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core.builders import namespace_of, state_with
from tests.core.command_builders import AT_MS, NS
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.invariants import invariant_violations
from tests.scenarios.state_commands import build_command
from tests.scenarios.world_actions import WORLD_ACTIONS

SEPARATOR = "----"


def parse_script(text: str) -> list[tuple[str, str]]:
    """Split a script into blocks of (commands with their comments, recorded trace)."""
    blocks = []
    for block in text.strip().split("\n\n"):
        command, _, trace = block.partition(f"\n{SEPARATOR}\n")
        blocks.append((command.removesuffix(f"\n{SEPARATOR}"), trace.strip()))
    return blocks


def render_script(blocks: list[tuple[str, str]]) -> str:
    """Join blocks into a script. The inverse of `parse_script`."""
    return "\n\n".join(f"{command}\n{SEPARATOR}\n{trace}" for command, trace in blocks) + "\n"


class Script:
    """A running script."""

    def __init__(self) -> None:
        self.state = ClusterState()
        self.world: World | None = None
        self._last_statuses: dict[str, str] = {}
        self._last_event_id = 0

    def trace(self, block: str) -> str:
        """Run a block's commands, skipping comments, and return the trace."""
        lines: list[str] = []
        for command in block.splitlines():
            if not command.startswith("#"):
                verb, *args = command.split()
                lines += self._run_command(verb, args)
        lines += self._describe_changes()
        namespace = self.state.namespaces.get(NS)
        return "\n".join([*lines, f"revision {namespace.revision if namespace else 'none'}"])

    def _run_command(self, verb: str, args: list[str]) -> list[str]:
        match verb:
            case "fleet" | "world":
                self._create_state(verb, _parse_settings(args))
                return []
            case "run":
                return self._advance_clock(float(args[0]))
            case "events":
                return self._describe_new_events()
            case "lose-cluster":
                self._lose_cluster(float(args[0]))
                return []
            case "proceed":
                return [self._proceed_with_failover()]
            case _ if verb in WORLD_ACTIONS:
                WORLD_ACTIONS[verb](self.world, *args)
                return []
            case _:
                outcome = self.state.apply(build_command(self.state, verb, *args))
                assert invariant_violations(self.state) == []
                return [_format_outcome(outcome)]

    def _create_state(self, verb: str, settings: dict[str, str]) -> None:
        policy = Policy(
            lease_ttl_s=float(settings.get("lease", "10")),
            handoff=HandoffPolicy(
                warmup="warmup" in settings, release_timeout_s=float(settings.get("timeout", "30"))
            ),
        )
        mode = BalancerMode.ON if "balance" in settings else BalancerMode.OFF
        policy = fast_balancing_policy(policy, mode=mode)
        kind = NamespaceKind.OPEN if "open" in settings else NamespaceKind.FIXED
        executors, shards = int(settings["executors"]), int(settings["shards"])
        if verb == "world":
            self.world = World(executors=executors, shards=shards, policy=policy, kind=kind)
            self.state = self.world.state
            for executor in self.world.executors.values():
                executor.version = settings.get("version", "")
        else:
            self.state = state_with(executors=executors, shards=shards, policy=policy, kind=kind)

    def _lose_cluster(self, back_after_s: float) -> None:
        assert self.world is not None
        self.world.lose_cluster_state(back_after_s=back_after_s)
        self.state, self._last_event_id = self.world.state, 0

    def _advance_clock(self, seconds: float) -> list[str]:
        assert self.world is not None
        started_at, log_start = self.world.now, len(self.world.owner_changes)
        commands_start = len(self.world.command_log)
        self.world.run_for(seconds)
        lines = [
            f"{at - started_at:.1f} s: leader: {type(command).__name__} {_format_outcome(outcome)}"
            for at, command, outcome in self.world.command_log[commands_start:]
        ]
        lines += [
            f"{at - started_at:.1f} s: {key} to {owner or 'nobody'}"
            for at, key, owner in self.world.owner_changes[log_start:]
        ]
        # Each line starts with its time.
        return sorted(lines, key=lambda line: float(line.partition(" ")[0]))

    def _describe_new_events(self) -> list[str]:
        """Return the events since the previous `events` command."""
        lines = []
        for event in namespace_of(self.state).events.after(self._last_event_id):
            self._last_event_id = event.id
            lines.append(_format_event(event))
        return lines

    def _proceed_with_failover(self) -> str:
        world = self.world
        assert world is not None
        soft = world.soft_state
        command = proceed_command(
            world.namespace, soft, world.now, by="ops", reason="rack 4", at_ms=AT_MS
        )
        return _format_outcome(
            command if isinstance(command, commands.Refused) else world.apply_command(command)
        )

    def _describe_changes(self) -> list[str]:
        """Describe each executor and shard that changed since the previous block."""
        namespace = self.state.namespaces.get(NS)
        statuses: dict[str, str] = {}
        if namespace is not None:
            for name in sorted(namespace.executors):
                statuses[name] = _format_executor(namespace, name)
            for key, shard in sorted(namespace.shards.items()):
                statuses[key] = _format_shard(shard)
        before, self._last_statuses = self._last_statuses, statuses
        lines = [f"{name}: {text}" for name, text in statuses.items() if before.get(name) != text]
        return lines + [f"{name}: gone" for name in before if name not in statuses]


def _format_outcome(outcome: commands.Outcome) -> str:
    if isinstance(outcome, commands.Refused):
        return f"refused: {outcome.reason} ({outcome.detail})"
    return f"applied {outcome.count}" if outcome.count else "applied"


def _parse_settings(words: list[str]) -> dict[str, str]:
    """Parse `name=value` words. A word without `=` is a flag, and gets an empty value."""
    parts = (word.partition("=") for word in words)
    return {name: value for name, _, value in parts}


def _format_executor(namespace: NamespaceState, name: str) -> str:
    record = namespace.executors[name]
    waits = f" waits for {record.predecessor}" if record.predecessor else ""
    evicted = " evicted" if record.evicted else ""
    return f"{record.incarnation} {namespace.status_of(record)}{waits}{evicted}"


def _format_shard(shard: Shard) -> str:
    parts = [
        shard.state.value,
        shard.executor,
        f"#{shard.epoch}",
        f"-> {shard.target}" if shard.target else "",
        "overdue" if shard.overdue else "",
        f"kept for {shard.reserved}" if shard.reserved else "",
        f"fate {shard.fate}" if shard.fate else "",  # parked or retired
        f"pinned to {shard.pin}" if shard.pin else "",
        f"strikes {len(shard.strikes)}" if shard.strikes else "",
        f"({shard.next_cause or shard.cause})",  # why it is moving, or else why it last moved
    ]
    return " ".join(part for part in parts if part)


def _format_event(event: Event) -> str:
    parts = [
        event.kind.value,
        event.shard,
        event.executor or event.host,
        f"-> {event.target}" if event.target else "",
        f"x{event.count}" if event.count != 1 else "",
        f"({event.cause})" if event.cause else "",
        f"by {event.by}: {event.reason}" if event.by else "",
        f"[{event.detail}]" if event.detail else "",
    ]
    return "event: " + " ".join(part for part in parts if part)
