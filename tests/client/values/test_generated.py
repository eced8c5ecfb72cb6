"""Each value of each generated type arrives equal and with the same classes, or is refused.

The examples are the same in each run. `--hypothesis-profile explore` tries others.
"""

import asyncio

import pytest
from hypothesis import HealthCheck, Phase, event, given, settings
from hypothesis import strategies as st

from shard_coordinator import Method
from shard_coordinator.testing import LocalCluster
from shard_coordinator.values.codec import ValueCodec
from tests.client.values.generated import ANYTHING, KINDS
from tests.client.values.rig import exactly

SAMPLES = KINDS.flatmap(lambda kind: st.tuples(st.just(kind), kind.values))
# To shrink a generated type takes minutes.
lenient = settings(suppress_health_check=list(HealthCheck), phases=[Phase.generate])


class CarrierError(Exception):
    def __init__(self, value):
        super().__init__(value)
        self.value = value


def declared_class(value):
    """A response's subclass arrives as its base."""
    kind = type(value)
    return kind.__base__ if kind.__name__.startswith("SubRecord") else kind


@pytest.mark.long
@settings(lenient, max_examples=3 * settings().max_examples)
@given(SAMPLES, st.booleans())
def test_a_value_is_decoded_as_it_was_or_refused_by_its_sender(sample, is_request):
    kind, value = sample
    codec = ValueCodec(kind.annotation, "any", is_request=is_request)
    before = exactly(value)
    try:
        data = codec.encode(value)
    except (TypeError, ValueError) as error:
        data, refusal = None, str(error)
    event("refused" if data is None else "sent")
    assert exactly(value) == before
    if data is None:
        assert kind.may_be_refused, refusal
        assert refusal.startswith("method 'any': re")
    else:
        assert exactly(codec.decode(data)) == exactly(value, type if is_request else declared_class)


@pytest.mark.long
@settings(lenient, max_examples=settings().max_examples // 10)
@given(st.lists(SAMPLES, min_size=10, max_size=10), st.lists(ANYTHING, min_size=5, max_size=5))
def test_through_a_cluster_a_value_arrives_as_it_was_or_no_handler_runs(samples, details):
    methods = [
        Method[kind.annotation, kind.annotation](str(number))
        for number, (kind, _) in enumerate(samples)
    ]
    fail, seen = Method[int, None]("fail", raises=(CarrierError,)), []

    async def echo(_shard, request):
        seen.append(request)
        return request

    async def raise_detail(_shard, number):
        raise CarrierError(details[number])

    async def main():
        async with LocalCluster() as cluster, cluster.router() as router:
            executor = cluster.executor("a")
            executor.serve(fail)(raise_detail)
            for method in methods:
                executor.serve(method)(echo)
            async with executor:
                for method, (kind, value) in zip(methods, samples, strict=True):
                    seen.clear()
                    try:
                        response = await router.ask("x", method, value)
                    except TypeError, ValueError:
                        assert kind.may_be_refused
                        assert seen == []
                    else:
                        assert exactly(seen[0]) == exactly(value)
                        assert exactly(response) == exactly(value, declared_class)
                for number, detail in enumerate(details):
                    error = (await router.ask_many({"x": number}, fail)).errors["x"]
                    assert exactly([*error.args, error.value]) == exactly([detail, detail])

    asyncio.run(main())
