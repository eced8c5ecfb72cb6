"""The simulations that `--scope` selects, behind one interface for the runner and the shrinker.

`consensus` runs Raft alone, and `outvoted` adds damaged states to that.
`system` runs whole nodes with executors, routers and an operator.
`limits` adds pools and ceilings to that, and `ending` uses an open namespace whose shards end by
themselves. `stored` adds counters in a `Stored`, and `tasks` adds failing tasks, hung starts and a
changing list of keys. `wakes` ends shards that have work left.

Each can disable safety measures by name, to show that they are needed: *patches* to the
Raft library in the first two, and ownership *rules* in the others.

`python -m tests.sim` takes that option. A seed determines a run and its *script*, which has one
fault per line. The runner (`runner.py`) runs many seeds, and can save their outcomes in a *resume
file* to skip them next time. The shrinker (`shrink.py`) removes lines from a failing script.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

from coordinator.consensus.node import PATCHES
from tests.sim import consensus, outvoted
from tests.sim.faults import Event
from tests.sim.system import ending, limits, rules, scheduled, stored, system, tasks, wakes


class Outcome(Protocol):
    """The result fields common to all scopes."""

    @property
    def seed(self) -> int:
        """The seed that was run."""

    @property
    def violation(self) -> str | None:
        """The violation; None when every invariant held."""


Lines = Collection[int] | None
"""Line numbers of a script, or None for all lines."""


@dataclass(frozen=True, slots=True)
class Scope:
    """A kind of seeded simulation."""

    name: str
    run_seed: Callable[[int, Sequence[str], Lines], Outcome]
    """Takes a seed, the patches or rules to disable, and the lines of the script to run."""
    script: Callable[[int, Sequence[str], Lines], Sequence[Event]]
    """Returns the faults of a seed. It takes the same arguments as `run_seed`."""
    outcome_type: Callable[..., Outcome]
    """Rebuilds an outcome from its fields in a resume file."""
    totalled_fields: tuple[str, ...]
    """Scope-specific outcome fields that the summary totals."""
    sources: tuple[str, ...]
    """The sources that determine an outcome, along with the Python and library versions."""
    rules: tuple[str, ...]
    """The patches or rules that can be disabled."""


CONSENSUS: Final = Scope(
    name="consensus",
    run_seed=consensus.run_seed,
    script=lambda seed, without, only: consensus.Scenario(seed, without, only).script,
    outcome_type=consensus.Outcome,
    totalled_fields=(
        "committed",
        "terms",
        "confirmations",
        "wipes",
        "operations",
        "recoveries",
        "member_changes",
    ),
    sources=(
        "coordinator/consensus",
        "coordinator/core",
        "coordinator/store/codec.py",
        "coordinator/store/store.py",
        "tests/sim",
    ),
    rules=tuple(patch.name for patch in PATCHES),
)
OUTVOTED: Final = replace(
    CONSENSUS,
    name="outvoted",
    run_seed=outvoted.run_seed,
    script=lambda seed, without, only: outvoted.OutvotedScenario(seed, without, only).script,
)
SYSTEM: Final = Scope(
    name="system",
    run_seed=system.run_seed,
    script=lambda seed, _without, only: system.Scenario(seed, only).script,
    outcome_type=system.Outcome,
    totalled_fields=(
        "starts",
        "clean_starts",
        "actions",
        "responses",
        "reads",
        "comparisons",
        "saves",
        "awaited_jobs",
        "terms",
        "member_changes",
    ),
    sources=("coordinator", "client", "tests/sim"),
    rules=tuple(rules.RULES),
)
LIMITS: Final = replace(
    SYSTEM,
    name="limits",
    run_seed=limits.run_seed,
    script=lambda seed, _without, only: limits.LimitedScenario(seed, only).script,
)
ENDING: Final = replace(
    SYSTEM,
    name="ending",
    run_seed=ending.run_seed,
    script=lambda seed, _without, only: ending.build_scenario(seed, only).script,
)
STORED: Final = replace(
    SYSTEM,
    name="stored",
    run_seed=stored.run_seed,
    script=lambda seed, _without, only: stored.build_scenario(seed, only).script,
)
TASKS: Final = replace(
    SYSTEM,
    name="tasks",
    run_seed=tasks.run_seed,
    script=lambda seed, _without, only: tasks.TaskScenario(seed, only).script,
)
SCHEDULED: Final = replace(
    SYSTEM,
    name="scheduled",
    run_seed=scheduled.run_seed,
    script=lambda seed, _without, only: scheduled.JobScenario(seed, only).script,
)
WAKES: Final = replace(
    SYSTEM,
    name="wakes",
    run_seed=wakes.run_seed,
    script=lambda seed, _without, only: wakes.WakeScenario(seed, only).script,
)
SCOPES: Final[Mapping[str, Scope]] = {
    scope.name: scope
    for scope in (CONSENSUS, OUTVOTED, SYSTEM, LIMITS, ENDING, STORED, TASKS, SCHEDULED, WAKES)
}
