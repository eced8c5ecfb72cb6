"""No controller step, command or request costs the product of two sizes, or blocks for long.

The first test compares the work of every operation in a state of size N and in one of 4N. The
second limits the work between two iterations of the event loop in large states. The third does both
for many long polls at once.
"""

from collections import Counter
from dataclasses import fields

import pytest

from tests.growth.meter import Meter
from tests.growth.polls import return_together
from tests.growth.requests import request_every_route
from tests.growth.world import LIMITS, Sizes, World

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

FACTOR = 4
DIMENSIONS = [field.name for field in fields(Sizes)]
FLEET = [
    "executors",
    "hosts",
    "running_drains",
    "blocked_drains",
    "lost_executors",
    "new_executors",
]
STOP_BALANCING = [
    "failing_starts",
    "failing_tasks",
    "lost_executors",
    "new_executors",
    "reserved_shards",
]

GROWN_TOGETHER = {
    "everything": DIMENSIONS,
    "healthy": [name for name in DIMENSIONS if name not in STOP_BALANCING],
    # A growing fleet hides what costs the square of one executor's shards.
    "same-fleet": [name for name in DIMENSIONS if name not in FLEET],
}
"""Work is compared by function, so no cost hides another, and a row covers all of its pairs."""

GROWTH_MAX = 9
"""Linear work grows 4 times, and a product 16 times. Hash tables grow in steps, by up to 8."""

NOTICED_MIN = 2_000
"""Less work in one function may be a case that only the larger state has."""

LARGE = {
    "namespaces": ({"namespaces": 200, "finished_drains": 4_000}, "no-limits"),
    "shards": ({"drained_shards": 6_000, "job_records": 6_000, "unmet_pins": 1_000}, "ceilings"),
    "failures": ({"failing_starts": 5_000, "failing_tasks": 2_000, "hosts": 50}, "pools"),
}

BLOCK_MAX = 600_000
"""Lines in one iteration of the event loop. They take about 0.07 s, and the target is 0.1 s."""


async def costs_at(sizes, limits):
    meter = Meter()
    async with World(Sizes(**sizes), limits, meter).running() as world:
        for _ in range(3):
            world.play_round(seconds=4)
        world.begin_trouble()
        for _ in range(4):
            world.play_round(seconds=3)
        world.begin_term()
        await request_every_route(world)
    return meter.costs


@pytest.mark.parametrize("limits", LIMITS)
@pytest.mark.parametrize("row", GROWN_TOGETHER)
async def test_nothing_costs_the_product_of_two_sizes(row, limits):
    sizes = {name: 8 if name in (*FLEET, "namespaces") else 20 for name in GROWN_TOGETHER[row]}
    small = await costs_at(sizes, limits)
    large = await costs_at({name: FACTOR * size for name, size in sizes.items()}, limits)

    # Across operations, because a filter may match little in the smaller state.
    before = Counter()
    for cost in small.values():
        before |= cost.total
    products = [
        f"{operation}: {function} grows from {before[function]} to {work}"
        for operation, cost in large.items()
        for function, work in cost.total.items()
        if work > max(GROWTH_MAX * before[function], NOTICED_MIN)
    ]
    assert not products, "\n".join(products)


@pytest.mark.parametrize("row", LARGE)
async def test_nothing_blocks_the_event_loop_for_long(row):
    costs = await costs_at(*LARGE[row])

    blocks = [
        f"{operation}: {cost.block.total()} lines, mostly {cost.block.most_common(3)}"
        for operation, cost in costs.items()
        if cost.block.total() > BLOCK_MAX
    ]
    assert not blocks, "\n".join(blocks)


async def costs_of_returning_clients(factor):
    meter = Meter()
    async with World(Sizes(shards=5_000 * factor), "no-limits", meter).running() as world:
        await return_together(world, clients=40 * factor, changes=8_000 * factor)
    return meter.costs


async def test_returning_clients_share_their_work_and_do_not_block():
    small, large = await costs_of_returning_clients(1), await costs_of_returning_clients(FACTOR)

    blocks = {kind: cost.block.total() for kind, cost in large.items()}
    assert max(blocks.values()) <= BLOCK_MAX / 3, blocks  # such iterations follow one another
    del large["events"]  # each follower needs its own page, from a log of limited length
    growth = {kind: cost.total.total() / small[kind].total.total() for kind, cost in large.items()}
    assert max(growth.values()) <= GROWTH_MAX, growth
