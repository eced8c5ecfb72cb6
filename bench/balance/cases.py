"""Measures each method on one case: a snapshot, an initial state and an executor count."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from time import perf_counter
from typing import Final

from bench.balance import solver
from bench.balance.fleet import Fleet, MoveCounts
from bench.balance.ours import LEVELS, Ours
from bench.balance.rules import Mergify, Rule, Uber, run
from bench.balance.starts import STARTS
from coordinator.core.planner import best_possible
from tests.rig.load_snapshots import Snapshot

NEAR: Final = 1.05
"""Moves are also counted until the hottest executor is within this factor of the bound."""

METHODS: Final = ("hash", "uber", "uber_unguarded", "mergify", "ours", "solver")


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """The result of one method on one case."""

    snapshot: str
    start: str
    executors: int
    method: str
    shards: int
    level: str
    is_heldout: bool
    spread: float
    bound: float
    """A lower bound on the spread of any placement."""
    max_over_mean: float
    max_bound: float
    """A lower bound on `max_over_mean`."""
    moves: int
    moved_load: float
    """As a fraction of the total load."""
    moves_to_near: int | None
    """Moves until the hottest is within 5 % of its bound; None if it never is."""
    moves_to_near_proven: int | None = None
    """The solver's proven lower bound on the number of moves."""
    cycles: int
    seconds: float

    @property
    def excess(self) -> float:
        """Spread above the bound."""
        return self.spread - self.bound


@dataclass(frozen=True, slots=True)
class Options:
    """The selected cases and their options."""

    level: str
    starts: tuple[str, ...]
    methods: tuple[str, ...]
    solver_seconds: float = 0.0


def rows_of(
    snapshot: Snapshot, count: int, options: Options, *, is_heldout: bool = False
) -> Iterator[Row]:
    """Run every selected method from every selected initial state."""
    for start in options.starts:
        fleet = STARTS[start](snapshot, count)
        case = _Case(
            Snapshot(snapshot.name, fleet.loads), start, fleet, options, is_heldout=is_heldout
        )
        yield from case.rows()


class _Case:
    """One initial fleet state."""

    def __init__(
        self, snapshot: Snapshot, start: str, fleet: Fleet, options: Options, *, is_heldout: bool
    ) -> None:
        self._snapshot = snapshot
        self._start = start
        self._fleet = fleet
        self._asked = options
        self._is_heldout = is_heldout
        self._total = snapshot.total
        self._bound = best_possible(snapshot.loads, [1.0] * len(fleet))

    def rows(self) -> Iterator[Row]:
        """Measure each method. `hash` is the unchanged initial state."""
        rules: Mapping[str, Callable[[], Rule]] = {
            "uber": Uber,
            "uber_unguarded": lambda: Uber(is_guarded=False),
            "mergify": Mergify,
            "ours": lambda: Ours(*LEVELS[self._asked.level]),
        }
        for method in self._asked.methods:
            if method == "hash":
                yield self._row(method, self._marked())
            elif method in rules:
                fleet = self._marked()
                run(rules[method](), fleet)
                yield self._row(method, fleet)
            elif self._asked.solver_seconds > 0.0 and len(self._fleet.where) <= solver.SHARDS_MAX:
                yield self._solved()

    def _marked(self) -> Fleet:
        fleet = self._fleet.copy()
        fleet.move_counts.mark = self._bound.max * NEAR
        if max(fleet.totals) <= fleet.move_counts.mark:
            fleet.move_counts.moves_to_mark = 0
        return fleet

    def _solved(self) -> Row:
        """Spend half the solver time minimizing spread and half minimizing moves."""
        seconds = self._asked.solver_seconds / 2.0
        hint = self._fleet.copy()
        run(Ours(*LEVELS["tight"]), hint)
        began = perf_counter()
        placed = solver.most_level(self._fleet, hint.where, seconds)
        least = solver.fewest_moves(self._fleet, self._bound.max * NEAR, seconds)
        fleet = Fleet(self._fleet.loads, placed, len(self._fleet))
        moved = [key for key, at in placed.items() if at != self._fleet.where[key]]
        fleet.move_counts = MoveCounts(
            moves=len(moved),
            load=sum(self._fleet.loads[key] for key in moved),
            seconds=perf_counter() - began,
            moves_to_mark=least.found,
        )
        return replace(self._row("solver", fleet), moves_to_near_proven=least.proven)

    def _row(self, method: str, fleet: Fleet) -> Row:
        figures, move_counts = fleet.figures(), fleet.move_counts
        mean = figures.mean or 1.0
        return Row(
            snapshot=self._snapshot.name,
            start=self._start,
            executors=len(fleet),
            method=method,
            shards=len(fleet.where),
            level=self._asked.level,
            is_heldout=self._is_heldout,
            spread=figures.spread,
            bound=self._bound.spread,
            max_over_mean=figures.max_over_mean,
            max_bound=self._bound.max / mean,
            moves=move_counts.moves,
            moved_load=move_counts.load / (self._total or 1.0),
            moves_to_near=move_counts.moves_to_mark,
            cycles=move_counts.cycles,
            seconds=move_counts.seconds,
        )
