"""No controller step, command or request costs the product of two sizes, or blocks for long.

Each test builds a state of size N and one of 4N, and compares the work of every operation.
"""

from dataclasses import fields

import pytest

from tests.growth.meter import Meter
from tests.growth.requests import request_every_route
from tests.growth.world import LIMITS, Sizes, World

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

FACTOR = 4
DIMENSIONS = [field.name for field in fields(Sizes)]
FLEET = ["executors", "hosts", "running_drains", "blocked_drains", "lost_executors"]
FAULTS = ["failing_starts", "failing_tasks", "lost_executors"]

GROWN_TOGETHER = {
    "everything": DIMENSIONS,
    # Faults stop balancing. A growing fleet hides what costs the square of an executor's shards.
    "healthy": [name for name in DIMENSIONS if name not in FAULTS],
    "same-fleet": [name for name in DIMENSIONS if name not in FLEET],
}
"""Work is compared by function, so no cost hides another, and a row covers all of its pairs."""

ROWS = [pytest.param(grown, id=name) for name, grown in GROWN_TOGETHER.items()]

GROWTH_MAX = 9
"""Linear work grows 4 times, and a product 16 times. Hash tables grow in steps, by up to 8."""

NOTICED_MIN = 2_000
"""Less work in one function may be a case that only the larger state has."""


async def costs_at(sizes, limits):
    meter = Meter()
    async with World(Sizes(**sizes), limits, meter).running() as world:
        for _ in range(3):
            world.play_round(seconds=4)
        world.begin_trouble()
        for _ in range(4):
            world.play_round(seconds=3)
        await request_every_route(world)
    return meter.costs


async def costs_at_both_sizes(sizes, limits):
    larger = {name: FACTOR * size for name, size in sizes.items()}
    return await costs_at(sizes, limits), await costs_at(larger, limits)


@pytest.mark.parametrize("limits", LIMITS)
@pytest.mark.parametrize("grown", ROWS)
async def test_nothing_costs_the_product_of_two_sizes(grown, limits):
    sizes = {name: 8 if name in (*FLEET, "namespaces") else 20 for name in grown}
    small, large = await costs_at_both_sizes(sizes, limits)

    products = [
        f"{operation}: {function} grows from {before} to {work}"
        for operation, cost in large.items()
        for function, work in cost.total.items()
        if (before := small[operation].total[function])
        and work > max(GROWTH_MAX * before, NOTICED_MIN)
    ]
    assert not products, "\n".join(products)
