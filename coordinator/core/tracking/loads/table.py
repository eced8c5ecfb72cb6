"""Compact storage for smoothed shard loads.

A leader records hundreds of thousands of loads per second. With an object per shard, cache misses
and garbage collection dominate. Each executor's shards are therefore stored in one block of
arrays, in report order, and updated sequentially.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from math import expm1, fsum, inf, log1p
from operator import getitem, truediv
from struct import pack, pack_into
from typing import Final

Mean = tuple[float, float, float]
"""The weighted sum of reports, the total weight, and the time of the last report."""

UNMEASURED: Final[Mean] = (0.0, 0.0, 0.0)

_SHIFT: Final = 20
"""Bits for a shard's index within its block. A position packs block number and index into one
integer, which the collector does not track."""
BLOCK_MAX: Final = 1 << _SHIFT
"""Shards per block: more than a namespace can have."""
_INDEX: Final = BLOCK_MAX - 1
LOOSE_MAX: Final = 1_024
"""The size of a block that collects individually stored shards."""
FREE_MAX: Final = 4_096
"""Keys freed per slice, in about 0.5 ms."""
SPARSE: Final = 64
"""The smallest block size, in slots, that is worth compacting."""


def weight_of(observed_s: float, horizon_s: float) -> float:
    """The weight of reports that cover `observed_s` seconds."""
    return -expm1(-observed_s / horizon_s)


def observed_s(weight: float, horizon_s: float) -> float:
    """The inverse of `weight_of`."""
    return inf if weight >= 1.0 else -horizon_s * log1p(-weight)


def _doubles(values: list[float]) -> array[float]:
    """Build an array, three times faster than its constructor does from a list."""
    return array("d", pack(f"{len(values)}d", *values))


def _write(doubles: array[float], values: list[float]) -> None:
    pack_into(f"{len(values)}d", doubles, 0, *values)


class LoadBlock:
    """Loads in parallel arrays. A shard that moves to another block leaves an unused slot."""

    __slots__ = (
        "_hash",
        "_total",
        "common_weight",
        "ended",
        "keys",
        "live",
        "measured_at",
        "number",
        "totals",
        "weights",
    )

    def __init__(self, number: int) -> None:
        self.number = number
        self.keys: list[str] | tuple[str, ...] = ()
        self.totals = array("d")
        self.weights = array("d")
        self.ended = array("d")
        self.common_weight: float | None = None
        """The weight of every shard, if all are equal."""
        self.measured_at = inf
        """A lower bound on when each shard was last measured."""
        self.live = 0
        self._total: float | None = None
        self._hash: int | None = None

    @property
    def is_complete(self) -> bool:
        """Whether every slot is in use."""
        return self.live == len(self.keys)

    @property
    def means(self) -> array[float]:
        """The mean loads in key order."""
        return array("d", map(truediv, self.totals, self.weights))

    @property
    def total(self) -> float:
        """The sum of the means, cached because every step reads it for every executor."""
        if self._total is None:
            even = self.common_weight
            self._total = fsum(self.means) if even is None else fsum(self.totals) / even
        return self._total

    def invalidate(self) -> None:
        """Drop cached values after a write to individual slots."""
        self.common_weight = self._total = None

    def has_keys(self, keys: tuple[str, ...]) -> bool:
        """Whether the block holds exactly these keys in this order.

        Comparing hashes avoids a cache miss per key. A collision (1 in 2^64 changed reports)
        would attribute loads to other shards of the same executor.
        """
        return self.is_complete and len(keys) == self.live and hash(keys) == self._hash

    def fill(
        self, keys: tuple[str, ...], totals: list[float], weights: list[float], ended: float
    ) -> None:
        """Set the contents of a new block."""
        self.keys, self.live, self._hash = keys, len(keys), hash(keys)
        self.totals, self.weights = _doubles(totals), _doubles(weights)
        self.ended = array("d", (ended,)) * len(keys)
        self.measured_at = ended
        if min(weights) == max(weights):
            self.common_weight = weights[0]
        self._total = sum(map(truediv, totals, weights))

    def update(self, loads: Iterable[float], kept: float, fresh: float, now: float) -> None:
        """Add one report for every shard, in place to avoid garbage."""
        totals = [
            total * kept + fresh * load for total, load in zip(self.totals, loads, strict=True)
        ]
        _write(self.totals, totals)
        # Summing is almost free while the values are in the cache.
        if self.common_weight is None:
            weights = [weight * kept + fresh for weight in self.weights]
            _write(self.weights, weights)
            self._total = sum(map(truediv, totals, weights))
        else:
            self.common_weight = self.common_weight * kept + fresh
            self.weights[:] = array("d", (self.common_weight,)) * len(self.keys)
            self._total = sum(totals) / self.common_weight
        self.ended[:] = array("d", (now,)) * len(self.keys)
        self.measured_at = now

    def append(self, key: str, mean: Mean) -> None:
        """Add a shard at the end."""
        if isinstance(self.keys, tuple):
            self.keys = [*self.keys]
        self.keys.append(key)
        self.totals.append(mean[0])
        self.weights.append(mean[1])
        self.ended.append(mean[2])
        self.measured_at = min(self.measured_at, mean[2])
        self.live += 1
        self._total = self._hash = None

    def seal(self) -> None:
        """Convert the keys to a tuple after appending.

        The collector scans a tuple of strings once, but a list every time: 0.1 s per million
        keys.
        """
        self.keys = tuple(self.keys)
        self._hash = hash(self.keys)


class LoadTable:
    """Maps shard keys to their smoothed loads."""

    def __init__(self) -> None:
        self._positions: dict[str, int] = {}
        self._blocks: dict[int, LoadBlock] = {}
        self._loose: LoadBlock | None = None
        self._numbers = 0

    def __len__(self) -> int:
        return len(self._positions)

    def __iter__(self) -> Iterator[str]:
        return iter(self._positions)

    def __contains__(self, key: str) -> bool:
        return key in self._positions

    def free(self) -> Iterator[None]:
        """Free the table in slices."""
        while self._positions:
            for _ in range(min(FREE_MAX, len(self._positions))):
                self._positions.popitem()
            yield
        self._loose = None
        while self._blocks:
            self._blocks.popitem()
            yield

    def blocks(self) -> Iterable[LoadBlock]:
        """All blocks."""
        return self._blocks.values()

    @property
    def slots(self) -> int:
        """The number of slots, including unused ones."""
        return sum(len(block.keys) for block in self._blocks.values())

    def get(self, key: str) -> Mean | None:
        """A shard's mean; None while it was never measured."""
        position = self._positions.get(key)
        if position is None:
            return None
        block, index = self._blocks[position >> _SHIFT], position & _INDEX
        return block.totals[index], block.weights[index], block.ended[index]

    def put(self, key: str, mean: Mean) -> None:
        """Insert or update one shard's mean."""
        position = self._positions.get(key)
        if position is not None:
            block, index = self._blocks[position >> _SHIFT], position & _INDEX
            block.totals[index], block.weights[index], block.ended[index] = mean
            block.measured_at = min(block.measured_at, mean[2])
            block.invalidate()
            return
        if self._loose is None or len(self._loose.keys) >= LOOSE_MAX:
            if self._loose is not None:
                self._loose.seal()
            self._loose = self._new()
        self._append(self._loose, key, mean)

    def remove(self, key: str) -> None:
        """Remove a shard if it is present."""
        position = self._positions.pop(key, None)
        if position is not None:
            self._shrink(self._blocks[position >> _SHIFT], 1)

    def put_block(
        self, keys: tuple[str, ...], totals: list[float], weights: list[float], ended: float
    ) -> LoadBlock:
        """Store these shards together in a new block."""
        block = self._new()
        former: dict[int, int] = {}
        positions = self._positions
        for key in keys:
            position = positions.get(key)
            if position is not None:
                number = position >> _SHIFT
                former[number] = former.get(number, 0) + 1
        block.fill(keys, totals, weights, ended)
        first = block.number << _SHIFT
        positions.update(zip(keys, range(first, first + len(keys)), strict=True))
        for number, count in former.items():
            self._shrink(self._blocks[number], count)
        return block

    def extend_block(self, block: LoadBlock, keys: Iterable[str]) -> None:
        """Move shards from elsewhere to the end of a block that is about to be updated."""
        for key in keys:
            mean = self.get(key) or UNMEASURED
            position = self._positions.get(key)
            self._append(block, key, mean)
            if position is not None:
                self._shrink(self._blocks[position >> _SHIFT], 1)
        block.seal()
        block.invalidate()

    def means_of(self, keys: Sequence[str]) -> list[float] | None:
        """The mean loads of these shards, in their order; None if one was never measured."""
        positions = self._positions_of(keys)
        return None if positions is None else self._means_at(positions)

    def entries(self, keys: Iterable[str]) -> list[tuple[str, float, float]]:
        """The (key, mean, weight) of each measured shard.

        Reads column by column, because tight loops let the processor overlap cache misses.
        """
        measured = [*filter(self._positions.__contains__, keys)]
        positions = [*map(self._positions.__getitem__, measured)]
        blocks = [self._blocks[position >> _SHIFT] for position in positions]
        indexes = [position & _INDEX for position in positions]
        totals = [*map(getitem, [block.totals for block in blocks], indexes)]
        weights = [*map(getitem, [block.weights for block in blocks], indexes)]
        return [*zip(measured, map(truediv, totals, weights), weights, strict=True)]

    def look_up(self, keys: Sequence[str], oldest: float) -> tuple[list[float], int] | None:
        """The mean loads and the number measured since `oldest`; None if any is unmeasured."""
        positions = self._positions_of(keys)
        if positions is None:
            return None
        block = self._common_block(positions)
        if block is not None and block.measured_at >= oldest:
            return self._means_at(positions), len(positions)
        return self._means_at(positions), self._count_fresh_at(positions, oldest)

    def count_fresh(self, keys: Iterable[str], oldest: float) -> int:
        """How many of these shards were measured at or after `oldest`."""
        positions = self._positions
        return self._count_fresh_at([positions[key] for key in keys if key in positions], oldest)

    def _positions_of(self, keys: Sequence[str]) -> list[int] | None:
        positions = self._positions
        try:
            return [positions[key] for key in keys]
        except KeyError:
            return None

    def _means_at(self, positions: Sequence[int]) -> list[float]:
        block = self._common_block(positions)
        if block is not None:
            first = block.number << _SHIFT
            means = [
                total / weight for total, weight in zip(block.totals, block.weights, strict=True)
            ]
            return [means[position - first] for position in positions]
        blocks, result = self._blocks, []
        for position in positions:
            block = blocks[position >> _SHIFT]
            result.append(block.totals[position & _INDEX] / block.weights[position & _INDEX])
        return result

    def _count_fresh_at(self, positions: Sequence[int], oldest: float) -> int:
        blocks, count = self._blocks, 0
        are_fresh: dict[int, bool] = {}  # usually a whole block is fresh
        for position in positions:
            number = position >> _SHIFT
            is_fresh = are_fresh.get(number)
            if is_fresh is None:
                is_fresh = are_fresh[number] = blocks[number].measured_at >= oldest
            if is_fresh or blocks[number].ended[position & _INDEX] >= oldest:
                count += 1
        return count

    def rescale(self, horizon_s: float, former_s: float) -> None:
        """Convert the weights to another horizon, keeping means and observed times."""
        for block in self._blocks.values():
            for index, (total, weight) in enumerate(zip(block.totals, block.weights, strict=True)):
                fresh = weight_of(observed_s(weight, former_s), horizon_s)
                block.totals[index], block.weights[index] = total / weight * fresh, fresh
            block.invalidate()

    def _common_block(self, positions: Sequence[int]) -> LoadBlock | None:
        """The block that holds all these positions, if they fill at least half of it."""
        if not positions:
            return None
        number = positions[0] >> _SHIFT
        block = self._blocks[number]
        is_only = min(positions) >> _SHIFT == number == max(positions) >> _SHIFT
        return block if is_only and len(block.keys) <= 2 * len(positions) else None

    def _new(self) -> LoadBlock:
        self._numbers += 1
        block = self._blocks[self._numbers] = LoadBlock(self._numbers)
        return block

    def _append(self, block: LoadBlock, key: str, mean: Mean) -> None:
        self._positions[key] = block.number << _SHIFT | len(block.keys)
        block.append(key, mean)

    def _shrink(self, block: LoadBlock, count: int) -> None:
        """Mark `count` slots unused, and compact the block if more than half are."""
        block.live -= count
        if block.live and (len(block.keys) < SPARSE or block.live * 2 >= len(block.keys)):
            return
        del self._blocks[block.number]
        if block is self._loose:
            self._loose = None
        if block.live:
            packed = self._new()
            for index, key in enumerate(block.keys):
                if self._positions.get(key) == block.number << _SHIFT | index:
                    self._append(
                        packed, key, (block.totals[index], block.weights[index], block.ended[index])
                    )
            packed.seal()
            block.live = 0  # remaining references must see it as incomplete
