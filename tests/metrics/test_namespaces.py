"""The number of metric series is bounded, however many namespaces and executors exist.

Only the oldest namespaces and executors are *listed*, that is, get series of their own.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state_machine import ClusterState
from coordinator.metrics.namespaces import (
    EXECUTORS_MAX,
    NAMESPACES_MAX,
    listed_executors,
    listed_namespaces,
)
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with, state_without_namespaces
from tests.core.command_builders import AT_MS


def create_namespaces(state: ClusterState, *names: str) -> None:
    for name in names:
        apply_ok(
            state,
            commands.CreateNamespace(
                namespace=name,
                kind=NamespaceKind.OPEN,
                shard_count=0,
                policy=Policy(),
                at_ms=AT_MS,
            ),
        )


@pytest.mark.heavy
def test_new_namespaces_do_not_displace_listed_ones() -> None:
    state = state_without_namespaces()
    first = [f"n{number:03}" for number in range(NAMESPACES_MAX)]
    create_namespaces(state, *first)
    assert listed_namespaces(state.namespaces) == first
    create_namespaces(state, "a-newcomer", "zz-another")
    assert listed_namespaces(state.namespaces) == first


def test_newest_executors_are_omitted_first() -> None:
    state = state_with(executors=0, shards=12)
    # They join in this order, so e2 is the newest. The results are sorted by name.
    for number, name in enumerate(("e3", "e1", "e2")):
        apply_ok(state, replace(cmd.join(name), at_ms=AT_MS + number))
    assert listed_executors(namespace_of(state), limit=3) == ["e1", "e2", "e3"]
    assert listed_executors(namespace_of(state), limit=2) == ["e1", "e3"]
    assert listed_executors(namespace_of(state), limit=0) == []
    assert listed_executors(namespace_of(state), limit=-1) == []


def test_the_limits_allow_at_most_thirty_five_thousand_series() -> None:
    # The approximate number of series that each one adds.
    per_namespace, per_executor = 80, 27  # a web worker with slots and a ceiling; others have 6
    assert NAMESPACES_MAX * per_namespace <= 8_000
    assert EXECUTORS_MAX * per_executor <= 27_000
