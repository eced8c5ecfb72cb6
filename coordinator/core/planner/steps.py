"""Scores steps (one move, or a swap of two shards) and finds the best one for an executor.

The *potential* is the sum over executors of `(load - fair load)^2 / capacity`. A step's *gain* is
the decrease of the potential, and its *score* is gain divided by cost. A step is *legal* if both
executors end strictly between their previous utilisations, so it creates no new extreme.

The cost depends only on the number of moves and on their load, even if some shards start slowly.

The maximum would be a worse measure than squares. One huge shard can fix it while the other
executors can still improve, and it does not notice an empty executor. Every step improves the
balance by itself, so a budget can cut a plan off anywhere. Noise around a single threshold would
cause constant moves, so tuning starts at `start_gap`, and continues down to `stop_gap`.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate

from coordinator.core.planner.incremental import Incremental
from coordinator.core.planner.model import FleetStats, ImbalanceBound, PlanShard
from coordinator.core.planner.working_state import MovableShards, WorkingState

# Shards tried on each side of the ideal load when the nearest are banned or too large. Shards
# further from the ideal help less.
_BAN_LOOKAHEAD = 16

# Targets tried for a swap. On 37 snapshots, more targets found cheaper steps but no better result.
_SWAP_TARGETS = 3

# Source shards tried for a swap, from the ideal load upwards. The lightest are the cheapest.
_SWAP_CANDIDATES = 512


# A shard above this fraction of the mean executor load may move instead of many lighter ones. A
# lower value saved no moves and moved more load.
_HEAVY_RATIO = 0.5

# Light shards can replace a heavy move if they reach this fraction of its gain.
_COMPARABLE_GAIN = 0.9

# Limit on the light shards considered in the `_COMPARABLE_GAIN` test.
_LIGHT_CANDIDATES = 64

# A shard with open connections stays if a shard without any gives this fraction of its gain. With
# no such limit, hundreds of very light shards would delay the relief of an executor.
_UNCONNECTED_GAIN = 0.1

# A lower score can be the rounding error of a move that gains nothing, and of its reverse too.
_ROUNDING_SCORE = 1e-12

# Work (see incremental.py) of one search and of one swap candidate.
_STEP_WORK = 200
_SWAP_WORK = 10

# Executors sampled for the typical shard, evenly from coldest to hottest. Sorting all of a million
# loads would take 0.5 s.
_SAMPLED_EXECUTORS = 64


@dataclass(frozen=True, slots=True)
class Step:
    """A scored move of `shard`. In a swap, `back` moves the other way."""

    source: int
    target: int
    shard: PlanShard
    back: PlanShard | None
    gain: float
    score: float

    @property
    def transfer(self) -> float:
        """Net load that leaves the source."""
        return self.shard.load - (0.0 if self.back is None else self.back.load)

    @property
    def moves(self) -> int:
        """Number of moves in the step."""
        return 1 if self.back is None else 2


@dataclass(frozen=True, slots=True)
class CostModel:
    """The cost of a move or swap. `load_mean` is the load per executor that can receive shards."""

    load_mean: float
    load_cost: float
    cold: int

    def score(self, gain: float, moves: int, load: float) -> float:
        """Divide gain by cost, which grows with the number of moves and the load moved."""
        return gain / (moves + self.load_cost * load / self.load_mean)


@dataclass(slots=True)  # not frozen: built thousands of times per plan, and frozen is 3x slower
class ExecutorPair:
    """An executor and a less utilised target, with precomputed terms for scoring moves."""

    source: int
    target: int
    difference: float  # source utilisation minus target utilisation
    inverse: float  # 1 / source capacity + 1 / target capacity
    max_transfer: float  # exclusive upper bound of a legal transfer
    ideal: float  # the transfer that equalises the two and gains most

    def gain(self, transfer: float) -> float:
        """Return the decrease of the potential."""
        return transfer * (2.0 * self.difference - transfer * self.inverse)

    def is_legal(self, transfer: float) -> bool:
        """Whether the transfer is positive and does not overshoot."""
        return 0.0 < transfer < self.max_transfer


def make_pair(state: WorkingState, source: int, target: int) -> ExecutorPair:
    """Build a pair from the current loads."""
    return _make_pair(state, source, target, state.utilisation(source) - state.utilisation(target))


def _make_pair(state: WorkingState, source: int, target: int, difference: float) -> ExecutorPair:
    source_capacity, target_capacity = state.capacities[source], state.capacities[target]
    inverse = 1.0 / source_capacity + 1.0 / target_capacity
    return ExecutorPair(
        source,
        target,
        difference,
        inverse,
        difference * min(source_capacity, target_capacity),
        difference / inverse,
    )


def sparing_connections(
    state: WorkingState, step: Step, find: Callable[[MovableShards], Step | None]
) -> Step:
    """Return a step that closes no connection instead of `step`, if one gains enough.

    `find` returns the best acceptable single move among some of the source's shards.
    """
    connected = state.holdings.connected
    if step.shard.key not in connected and (step.back is None or step.back.key not in connected):
        return step
    other = find(state.movable(step.source).unconnected(connected))
    return other if other is not None and other.gain >= _UNCONNECTED_GAIN * step.gain else step


def preferred_step(
    state: WorkingState,
    source: int,
    costs: CostModel,
    accepts: Callable[[Step], bool],
    *,
    allow_swaps: bool,
) -> Step | None:
    """Find the best acceptable step off `source`, preferring shards without open connections."""

    def find(shards: MovableShards, *, allow_swaps: bool = False) -> Step | None:
        step = best_step(state, source, shards, costs, allow_swaps=allow_swaps)
        return step if step is not None and accepts(step) else None

    step = find(state.movable(source), allow_swaps=allow_swaps)
    return step and sparing_connections(state, step, find)


def best_step(
    state: WorkingState, source: int, movable: MovableShards, costs: CostModel, *, allow_swaps: bool
) -> Step | None:
    """Find the highest-scoring step that moves one of `movable` off `source`."""
    utilisation = state.utilisation(source)
    state.work += _STEP_WORK
    pairs = [
        _make_pair(state, source, target, utilisation - target_utilisation)
        for target_utilisation, target in state.coldest(costs.cold, movable.least_memory)
        if target_utilisation < utilisation and target != source
    ]
    best = _best_single(pairs, movable, state, costs)
    if not allow_swaps or not state.executors[source].is_open:
        return best
    # A swap costs two moves, so it can win only if half its maximum gain beats the single move.
    single_gain = 0.0 if best is None else best.gain
    promising = sorted(pairs, key=lambda pair: -pair.gain(pair.ideal))[:_SWAP_TARGETS]
    for pair in promising:
        if pair.gain(pair.ideal) / 2.0 > single_gain and state.executors[pair.target].is_source:
            best = _best_swap(pair, movable, state, costs, best)
    return best


def _best_single(
    pairs: list[ExecutorPair], movable: MovableShards, state: WorkingState, costs: CostModel
) -> Step | None:
    """Find the best single move among the shards just below and above each pair's ideal load.

    The formulas of `ExecutorPair` and `CostModel` are inlined: they run 16 times per step.
    """
    loads, keys = movable.loads, movable.keys
    is_restricted = bool(state.holdings.bans) or state.room is not None
    load_cost, load_mean = costs.load_cost, costs.load_mean
    best: _Candidate | None = None
    largest: _Candidate | None = None
    for pair in pairs:
        middle = bisect_left(loads, pair.ideal)
        for index in (
            _nearest_allowed(movable, pair, state) if is_restricted else (middle - 1, middle)
        ):
            if not 0 <= index < len(loads):
                continue
            load = loads[index]
            if 0.0 < load < pair.max_transfer:
                gain = load * (2.0 * pair.difference - load * pair.inverse)
                score = gain / (1 + load_cost * load / load_mean)
                if best is None or score > best[0]:
                    best = (score, gain, pair, index)
                if largest is None or gain > largest[1]:
                    largest = (score, gain, pair, index)
    if best is None or largest is None:
        return None
    if (
        largest[1] > best[1]
        and loads[largest[3]] > _HEAVY_RATIO * load_mean
        and _is_heavy_move_cheaper(largest, best, movable, state, costs)
    ):
        best = largest
    score, gain, pair, index = best
    shard = state.holdings.shard(keys[index], loads[index])
    return Step(pair.source, pair.target, shard, None, gain, score)


_Candidate = tuple[float, float, ExecutorPair, int]
"""A single move: score, gain, pair and index into the movable shards."""


def _is_heavy_move_cheaper(
    largest: _Candidate,
    best: _Candidate,
    movable: MovableShards,
    state: WorkingState,
    costs: CostModel,
) -> bool:
    """Whether moving the heavy shard costs less than a comparable gain from light shards.

    Each light shard may score higher alone. But separating them from a dominant shard takes many
    moves, whereas moving the dominant shard takes one.
    """
    goal, pair, index = _COMPARABLE_GAIN * largest[1], best[2], best[3]
    gained = cost = 0.0
    difference = pair.difference
    for load in reversed(movable.loads[max(0, index + 1 - _LIGHT_CANDIDATES) : index + 1]):
        state.work += 1
        gained += load * (2.0 * difference - load * pair.inverse)
        cost += 1.0 + costs.load_cost * load / costs.load_mean
        difference -= load / state.capacities[pair.source]
        if gained >= goal:
            return gained / cost < largest[0]
    return True  # the light shards cannot reach the goal


def _nearest_allowed(movable: MovableShards, pair: ExecutorPair, state: WorkingState) -> list[int]:
    """Return the nearest index on each side of the ideal load that the target may take, or -1."""
    below, above = _look_ahead(movable, pair, state)
    has_tried_all_below = 0 <= above <= _BAN_LOOKAHEAD
    if below >= 0 or has_tried_all_below or not state.holdings.bans:
        return [below, above]
    # A list of keys can ban any number of neighbours.
    rest = movable.unbanned(state.executors[pair.target].name, state.holdings.bans)
    state.work += len(movable.keys) // 4
    found = (index for index in _look_ahead(rest, pair, state) if index >= 0)
    return [movable.position(rest.keys[index], rest.loads[index]) for index in found]


def _look_ahead(movable: MovableShards, pair: ExecutorPair, state: WorkingState) -> list[int]:
    keys, middle, target = movable.keys, bisect_left(movable.loads, pair.ideal), pair.target
    below = range(middle - 1, max(-1, middle - 1 - _BAN_LOOKAHEAD), -1)
    above = range(middle, min(len(keys), middle + _BAN_LOOKAHEAD))
    sides = (
        next((index for index in side if state.allows(keys[index], target)), -1)
        for side in (below, above)
    )
    return list(sides)


def _best_swap(
    pair: ExecutorPair,
    outgoing: MovableShards,
    state: WorkingState,
    costs: CostModel,
    best: Step | None,
) -> Step | None:
    """Return the pair's best swap if it scores higher than `best`, else `best`."""
    incoming = state.movable(pair.target)
    first = bisect_left(outgoing.loads, pair.ideal)
    max_gain, chosen = pair.gain(pair.ideal), None
    best_score = 0.0 if best is None else best.score
    for heavy in range(first, min(len(outgoing.loads), first + _SWAP_CANDIDATES)):
        key, load = outgoing.keys[heavy], outgoing.loads[heavy]
        if costs.score(max_gain, 2, load) <= best_score:
            break  # heavier shards cost even more
        state.work += _SWAP_WORK
        near = bisect_left(incoming.loads, load - pair.ideal)
        for light in range(max(0, near - 1), min(len(incoming.loads), near + 1)):
            weight = incoming.loads[light]
            transfer = load - weight
            if not pair.is_legal(transfer):
                continue
            score = costs.score(pair.gain(transfer), 2, load + weight)
            if (
                score > best_score
                and state.allows(key, pair.target)
                and state.allows(incoming.keys[light], pair.source)
            ):
                best_score, chosen = score, (key, load, incoming.keys[light], weight)
    if chosen is None:
        return best
    key, load, back_key, weight = chosen
    forward, back = state.holdings.shard(key, load), state.holdings.shard(back_key, weight)
    return Step(pair.source, pair.target, forward, back, pair.gain(load - weight), best_score)


def score_threshold(gap: float, typical: float) -> float:
    """Convert a gap to the score that a step must exceed, in `WorkingState.unit`.

    This is the gain of the ideal shard between executors `gap` apart, `gap ** 2 / 2`. If the
    typical shard is lighter, its gain is used; otherwise a fleet of light shards would never be
    balanced. Both arguments are fractions of the mean executor load.
    """
    ideal = gap / 2.0
    shard = min(ideal, typical)
    return max(2.0 * shard * (gap - shard), _ROUNDING_SCORE)


def dominance(bound: ImbalanceBound, fleet: FleetStats) -> float:
    """Return the lowest possible peak as a multiple of the mean; 1 without a dominant shard.

    A move gains in proportion to the difference between its two executors. Beside a dominant shard,
    that difference stays large whatever moves. Under a fixed threshold, even its lightest
    neighbours would therefore move, although the peak hardly falls.
    """
    return bound.max / fleet.mean if bound.max > fleet.mean > 0.0 else 1.0


def typical_shard(state: WorkingState) -> Incremental[float]:
    """Estimate the load-weighted median shard load, as a fraction of the mean executor load.

    Weighting keeps idle shards from skewing it. Shards above the mean executor load are excluded,
    and so are those of executors that give up none.
    """
    ranked = [
        owned
        for owned in (state.shard_loads[index] for _, index in state.sources)
        if owned.total > 0.0
    ]
    step = -(-len(ranked) // _SAMPLED_EXECUTORS) or 1
    medians: list[tuple[float, float]] = []
    for owned in ranked[::step]:
        loads = sorted([load for load in owned.loads if 0.0 < load <= state.load_mean])
        if loads:
            medians.append(_weighted_median([(load, load) for load in loads]))
        yield len(owned.loads)
    return _weighted_median(sorted(medians))[0] / state.load_mean if medians else 0.0


def _weighted_median(ordered: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the weighted median of sorted (value, weight) pairs, and the total weight."""
    sums = list(accumulate(weight for _, weight in ordered))
    half = sums[-1] / 2.0
    position = next(index for index, cumulative in enumerate(sums) if cumulative >= half)
    return ordered[position][0], sums[-1]
