"""The loss of one machine is one failure. The loss of several is still a mass failure.

`World` runs the real controller against simulated executors in virtual time, and asserts in every
tick that no shard runs twice. In these tests e1 to e3 run on machine a, and e4 to e6 on machine b.
"""

from dataclasses import replace

import pytest

from coordinator.core.commands import RaiseMassFailure
from coordinator.core.model.policy import LeaseLoss
from coordinator.core.model.types import ExecutorProfile
from coordinator.core.ownership.trackers.machines import is_one_machine
from tests.core.controller_world import LEASE_EXPIRY_S, LEASE_S, NO_BALANCING, World

ON_A, ON_B = ("e1", "e2", "e3"), ("e4", "e5", "e6")


def two_machines(**policy_fields) -> World:
    world = World(executors=6, shards=24, policy=replace(NO_BALANCING, **policy_fields))
    for name, executor in world.executors.items():
        executor.host = "a" if name in ON_A else "b"
    world.run_until_settled()
    return world.run_for(seconds=3)


@pytest.mark.parametrize("lose", [World.crash, World.partition])
@pytest.mark.parametrize(
    "policy_fields", [{}, {"mass_failure_hold_s": 20.0}, {"mass_failure_ratio": 0.5}]
)
def test_one_of_two_machines_is_failed_over_after_one_lease(lose, policy_fields):
    world = two_machines(**policy_fields)
    lose(world, *ON_A)
    world.run_for(LEASE_EXPIRY_S + 1)
    assert set(world.owners.values()) == set(ON_B)
    assert world.is_settled()
    assert world.leader_commands(RaiseMassFailure) == []
    assert not any(shard.strikes for shard in world.namespace.shards.values())


def test_a_lost_machine_needs_no_operator_if_executors_continue_without_a_lease():
    world = two_machines(on_lease_loss=LeaseLoss.CONTINUE)
    world.crash(*ON_A)
    world.run_for(LEASE_EXPIRY_S + 1)
    assert set(world.owners.values()) == set(ON_B)


@pytest.mark.parametrize(
    ("silent", "policy_fields"),
    [
        pytest.param(ON_A + ON_B, {}, id="the coordinator's network"),
        pytest.param((*ON_A, "e4"), {}, id="more than one machine"),
        pytest.param(ON_A, {"mass_failure_hold_s": None}, id="held forever"),
        pytest.param(ON_A, {"mass_failure_hold_s": 600.0}, id="a longer hold"),
        pytest.param(ON_A, {"mass_failure_ratio": 0.3}, id="a lower ratio"),
    ],
)
def test_other_losses_and_more_cautious_policies_are_held(silent, policy_fields):
    world = two_machines(**policy_fields)
    owners = world.owners
    world.partition(*silent)
    world.run_for(5 * LEASE_S)
    assert world.owners == owners
    assert len(world.leader_commands(RaiseMassFailure)) == 1


@pytest.mark.parametrize("is_back", [True, False])
def test_after_an_outage_of_both_machines_the_second_has_one_more_lease_to_return(is_back):
    world = two_machines()
    owners = world.owners
    world.partition(*ON_A, *ON_B)
    world.run_for(2 * LEASE_S)
    world.heal_partition(*ON_B)
    world.run_for(0.7 * LEASE_S)
    assert world.owners == owners
    if is_back:
        world.heal_partition(*ON_A)
    world.run_for(LEASE_S)
    assert world.namespace.info.mass_failure is None
    assert set(world.owners.values()) == set(ON_A + ON_B if is_back else ON_B)


def profiles(text: str) -> list[ExecutorProfile]:
    """Parse words of the form HOST=ADDRESS."""
    pairs = (word.split("=") for word in text.split())
    return [ExecutorProfile(host=host, address=address) for host, address in pairs]


@pytest.mark.parametrize(
    ("silent", "live", "expected"),
    [
        pytest.param("a= a=", "b=", True, id="hosts"),
        pytest.param("a=10.1.0.1:80 a=10.1.0.2:80", "b=10.1.0.3:80", True, id="pods of a node"),
        pytest.param("c1=10.0.0.1:1 c2=10.0.0.1:2", "c3=10.0.0.2:1", True, id="containers"),
        pytest.param("w=m1:1 w=M1:2", "w=m2:1", True, id="one hostname in every container"),
        pytest.param(
            "c1=wss://[fd00::1]:1#x c2=wss://[fd00::1]:2#y",
            "c3=wss://[fd00::2]:1#z",
            True,
            id="web workers",
        ),
        pytest.param("a=m1:1 a=m1:2", "", False, id="no live executor"),
        pytest.param("a=m1:1 a=m1:2", "a=m1:3", False, id="a fleet on one machine"),
        pytest.param("a=m1:1 b=m2:2", "c=m3:1", False, id="two machines"),
        pytest.param("= =", "b=m2:1", False, id="no host and no address"),
        pytest.param("localhost= localhost=", "b=", False, id="localhost"),
        pytest.param("a=127.0.0.1:1 b=127.0.0.1:2", "c=m3:1", False, id="loopback"),
        pytest.param("a=[::]:1 b=[::]:2", "c=m3:1", False, id="wildcard"),
        pytest.param("a=http://lb/a b=http://lb/b", "c=m3:1", False, id="a load balancer"),
        pytest.param("a=queue:a b=queue:b", "c=[", False, id="not addresses"),
    ],
)
def test_what_identifies_a_machine(silent, live, expected):
    assert is_one_machine(profiles(silent), profiles(live)) is expected
