"""Parses and runs the scenario scripts (`*.txt`), tracing what each command changes.

A script consists of blocks: one or more commands, `----`, and the expected trace. A trace shows
each command's outcome, the executors and shards that changed, and the namespace's revision. The
commands are:

- `fleet executors=N shards=N` starts with only the state machine. `world ...` adds a leader and
  modelled executors on a virtual clock.
- The names in `_COMMANDS` apply one command to the state machine. `e1/2` means the second
  incarnation of executor e1.
- `run SECONDS` advances the clock, and shows the leader's commands and the changes of owner.
- `events` prints the event log, `lose-cluster SECONDS` wipes the state of all nodes, and `proceed`
  lets the failover of a mass failure go ahead.
- The remaining ones act on the modelled leader and executors; see `Script._act_on_world`.

In a trace, `#3` is a shard's epoch. A shard is `overdue` if its owner missed the release timeout,
`kept for` an executor with a reservation, and has `strikes` for the failures that count against it.
An executor `waits for` its previous incarnation until that one can no longer act.
"""

from collections.abc import Callable
from dataclasses import replace

from coordinator.core import commands
from coordinator.core.controller.mass_failure import proceed_command
from coordinator.core.model.policy import BalancerMode, HandoffPolicy, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    HandoffStart,
    NamespaceKind,
    Placement,
    TargetKind,
)
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import epoch_of, namespace_of, state_with
from tests.core.command_builders import AT_MS, NS
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.invariants import invariant_violations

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
                self._create_state(verb, dict(word.partition("=")[::2] for word in args))
                return []
            case "run":
                return self._advance_clock(float(args[0]))
            case "events":
                return self._events()
            case "lose-cluster":
                self._lose_cluster(float(args[0]))
                return []
            case "proceed":
                return [self._proceed()]
            case (
                "elect"
                | "leave"
                | "gone"
                | "back"
                | "crash"
                | "restart"
                | "hang"
                | "resume"
                | "cut-off"
                | "supervise"
                | "poison"
                | "repair"
                | "arrive"
            ):
                self._act_on_world(verb, *args)
                return []
            case _:
                outcome = self.state.apply(_COMMANDS[verb](self.state, *args))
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
            for member in self.world.executors.values():
                member.version = settings.get("version", "")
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
        return sorted(lines, key=lambda line: float(line.partition(" ")[0]))

    def _events(self) -> list[str]:
        """Return the events since the previous `events` command."""
        lines = []
        for event in namespace_of(self.state).events.after(self._last_event_id):
            self._last_event_id = event.id
            parts = [event.kind.value, event.shard, event.executor or event.host]
            parts += [f"-> {event.target}"] if event.target else []
            parts += [f"x{event.count}"] if event.count != 1 else []
            parts += [f"({event.cause})"] if event.cause else []
            parts += [f"by {event.by}: {event.reason}"] if event.by else []
            parts += [f"[{event.detail}]"] if event.detail else []
            lines.append("event: " + " ".join(word for word in parts if word))
        return lines

    def _proceed(self) -> str:
        world = self.world
        assert world is not None
        assert world.controller is not None
        soft = world.soft_state
        command = proceed_command(
            world.namespace, soft, world.now, by="ops", reason="rack 4", at_ms=AT_MS
        )
        return _format_outcome(
            command if isinstance(command, commands.Refused) else world.apply_command(command)
        )

    def _act_on_world(self, verb: str, name: str = "", key: str = "") -> None:
        """Change the modelled leader or executors. The arguments depend on the verb.

        - `elect` elects a new leader.
        - `supervise SECONDS` makes every executor restart that long after it dies.
        - `poison SHARD` makes the shard kill every executor that runs it, until `repair`.
        - `arrive EXECUTOR [VERSION]` adds an executor.
        - `leave EXECUTOR` announces that it is leaving, and `gone EXECUTOR` completes that. `leave
          EXECUTOR SECONDS` does both, with a reservation for `back EXECUTOR [VERSION]`.
        - `crash EXECUTOR` kills it. `restart EXECUTOR [proven]` starts a new incarnation, which
          with `proven` can prove that the old one is dead.
        - `hang EXECUTOR SHARD` makes that shard's stop hang, and `cut-off EXECUTOR` partitions the
          executor. `resume EXECUTOR` ends both.
        """
        assert self.world is not None
        member = self.world.executors.get(name)
        match verb:
            case "elect":
                self.world.elect_leader()
            case "arrive":
                self.world.add_executor(name).version = key
            case "supervise":  # `name` holds the seconds
                for item in self.world.executors.values():
                    item.restarts_after_s, item.proves_predecessor_dead = float(name), True
            case "poison" | "repair":  # `name` holds the shard
                for item in self.world.executors.values():
                    item.crashes_on_start = {name} if verb == "poison" else set()
                    if name in item.crashes_on_start & item.running.keys():
                        item.crash(self.world.now)
            case "leave" if member is not None:
                member.announce_leaving(float(key or 0))
                if key:  # here the seconds until it is back
                    self.world.tick()
                    self.world.stop_and_leave(name)
            case "gone" if member is not None:
                self.world.stop_and_leave(name)
            case "back" if member is not None:
                member.start_again(key)
            case "crash" if member is not None:
                member.is_alive = False
            case "restart" if member is not None:
                member.restart(is_proven_dead=key == "proven")
            case "hang" if member is not None:
                member.hangs_stopping.add(key)
            case "cut-off" if member is not None:
                member.is_partitioned = True
            case "resume" if member is not None:
                member.is_partitioned, member.hangs_stopping = False, set()
            case _:
                raise ValueError(f"{verb} {name}?")

    def _describe_changes(self) -> list[str]:
        """Describe each executor and shard that changed since the previous block."""
        namespace = self.state.namespaces.get(NS)
        statuses: dict[str, str] = {}
        if namespace is not None:
            for name, record in sorted(namespace.executors.items()):
                waits = f" waits for {record.predecessor}" if record.predecessor else ""
                evicted = " evicted" if record.evicted else ""
                status = namespace.status_of(record)
                statuses[name] = f"{record.incarnation} {status}{waits}{evicted}"
            for key, shard in sorted(namespace.shards.items()):
                parts = [shard.state.value, shard.executor or "", f"#{shard.epoch}"]
                parts += [f"-> {shard.target}"] if shard.target else []
                parts += ["overdue"] if shard.overdue else []
                parts += [f"kept for {shard.reserved}"] if shard.reserved else []
                parts += [f"fate {shard.fate}"] if shard.fate else []  # parked or retired
                parts += [f"pinned to {shard.pin}"] if shard.pin else []
                parts += [f"strikes {len(shard.strikes)}"] if shard.strikes else []
                parts += [f"({shard.next_cause or shard.cause})"]
                statuses[key] = " ".join(word for word in parts if word)
        before, self._last_statuses = self._last_statuses, statuses
        lines = [f"{name}: {text}" for name, text in statuses.items() if before.get(name) != text]
        return lines + [f"{name}: gone" for name in before if name not in statuses]


def _format_outcome(outcome: commands.Outcome) -> str:
    if isinstance(outcome, commands.Refused):
        return f"refused: {outcome.reason} ({outcome.detail})"
    return f"applied {outcome.count}" if outcome.count else "applied"


def _ack_builder(field_name: str) -> Callable[..., commands.Command]:
    """Return a builder of acknowledgements that list shards as released, prepared or failed."""

    def acknowledge(state: ClusterState, executor: str, *keys: str) -> commands.Command:
        # `key@epoch` overrides the current epoch, and `executor/n` the incarnation.
        name, _, number = executor.partition("/")
        claims = []
        for shard_key in keys:
            key, _, epoch = shard_key.partition("@")
            claims.append((key, int(epoch) if epoch else epoch_of(state, key)))
        command = cmd.acknowledge(name, incarnation=f"{name}-{number or 1}", released=claims)
        if field_name == "released":
            return command
        if field_name == "prepared":
            return replace(command, released=(), prepared=command.released)
        return replace(command, released=(), failed=command.released)

    return acknowledge


def _handoff_command_builder(
    kind: type[commands.AbortHandoffs] | type[commands.MarkOverdue],
) -> Callable[..., commands.Command]:
    def build(state: ClusterState, *keys: str) -> commands.Command:
        claims = tuple(Claim(key, epoch_of(state, key)) for key in keys)
        if kind is commands.MarkOverdue:
            return commands.MarkOverdue(namespace=NS, claims=claims)
        return commands.AbortHandoffs(namespace=NS, claims=claims, at_ms=AT_MS)

    return build


def _move(state: ClusterState, key: str, target: str, cause: str) -> commands.Command:
    move = HandoffStart(key, epoch_of(state, key), target, Cause(cause))
    return commands.StartHandoffs(namespace=NS, moves=(move,))


def _finish_overdue(state: ClusterState, key: str) -> commands.Command:
    claims = (Claim(key, epoch_of(state, key)),)
    return commands.FinishOverdue(namespace=NS, claims=claims, at_ms=AT_MS)


def _assign(_state: ClusterState, *args: str) -> commands.Command:
    placements = tuple(Placement(*word.split("=")) for word in args)
    return commands.AssignShards(
        namespace=NS, placements=placements, cause=Cause.PLACED, at_ms=AT_MS
    )


def _close_incarnation(_state: ClusterState, name: str, cause: str, *args: str) -> commands.Command:
    """End an incarnation. `args` are `SHARD=NEW_OWNER` pairs, and optionally `reserve=SECONDS`."""
    executor, _, number = name.partition("/")
    pairs = dict(word.split("=") for word in args)
    reserve_s = float(pairs.pop("reserve", "0"))
    return cmd.close_incarnation(
        executor,
        new_owners=[*pairs.items()],
        incarnation=f"{executor}-{number or 1}",
        cause=CloseCause(cause),
        reserve_s=reserve_s,
    )


def _join(_state: ClusterState, name: str, dead: str = "") -> commands.Command:
    executor, _, number = name.partition("/")
    return cmd.join(executor, incarnation=f"{executor}-{number or 1}", predecessor_dead=dead)


def _set_lease(state: ClusterState, seconds: str) -> commands.Command:
    policy = namespace_of(state).info.policy
    return cmd.set_policy(replace(policy, lease_ttl_s=float(seconds)))


_COMMANDS: dict[str, Callable[..., commands.Command]] = {
    "join": _join,
    "leaving": lambda _s, name, back_within_s="0": cmd.announce_leaving(
        name, back_within_s=float(back_within_s)
    ),
    "end-reservation": lambda _s, name: cmd.end_reservation(name),
    "close": _close_incarnation,
    "inherit": lambda _s, name, predecessor: cmd.inherit_shards(name, predecessor=predecessor),
    "evict": lambda _s, name: cmd.evict(name),
    "assign": _assign,
    "handoff": _move,
    "abort": _handoff_command_builder(commands.AbortHandoffs),
    "overdue": _handoff_command_builder(commands.MarkOverdue),
    "finish": _finish_overdue,
    "released": _ack_builder("released"),
    "prepared": _ack_builder("prepared"),
    "failed": _ack_builder("failed"),
    "move": lambda _s, key, target: cmd.move_shard(key, target=target),
    "park": lambda _s, key: cmd.park(key),
    "unpark": lambda _s, key: cmd.unpark(key),
    "pin": lambda _s, key, executor: cmd.pin(key, executor),
    "unpin": lambda _s, key: cmd.unpin(key),
    "retire": lambda _s, key: cmd.retire(key),
    "declare": lambda _s, *keys: cmd.declare_shards(*keys),
    "drain": lambda _s, kind, name: cmd.drain(name, TargetKind(kind)),
    "undrain": lambda _s, kind, name: cmd.undrain(name, TargetKind(kind)),
    "cordon": lambda _s, kind, name: cmd.cordon(name, TargetKind(kind)),
    "uncordon": lambda _s, kind, name: cmd.uncordon(name, TargetKind(kind)),
    "lease": _set_lease,
}
