"""One node's round trip jumps, also during a transfer or a restart. The others keep a leader.

n1 leads at first. Each seed draws the round trip and the moment of the jump.
"""

import random

import pytest

from shard_coordinator import Operator
from tests.sim.system import lines
from tests.sim.system.congestion import CLIENTS, congest, links_of
from tests.sim.system.programs import NAMESPACE
from tests.sim.system.scripted import last_run_of_node, scripted_scenario, shard_stop_times

pytestmark = pytest.mark.long

LEASE_S = 10.0
EVENT_AT_S = 21.0
END_S = EVENT_AT_S + 15.0
SAMPLE_S = 0.1
ROUND_TRIPS_S = ((0.5, 0.8), (0.3, 0.5), (0.5, 0.8), (0.8, 2.0))
"""Seeds take these in turn. At 0.5 to 0.8 s, a node keeps its links but wins no pre-vote."""

TRANSFER = lines.make_leader("n3", at_s=EVENT_AT_S)
RESTART = lines.restart_node_gracefully("n1", at_s=EVENT_AT_S, down_s=3.0)
FREEZE = lines.pause_node("n1", at_s=EVENT_AT_S, for_s=END_S - EVENT_AT_S)
SCENES = {  # the number of nodes, the slow one, and the script
    "leader": (3, "n1", []),
    "leader of five": (5, "n1", []),
    "source of a transfer": (3, "n1", [TRANSFER]),
    "target of a transfer": (3, "n3", [TRANSFER]),
    "voter in a transfer": (3, "n2", [TRANSFER]),
    "leader that restarts": (3, "n1", [RESTART]),
    "follower while the leader restarts": (3, "n3", [RESTART]),
    "follower of five while the leader freezes": (5, "n3", [FREEZE]),
}
DRAWS = [(scene, seed) for scene in SCENES for seed in range(len(ROUND_TRIPS_S))]
# A deposed leader competes only if it asks for pre-votes before the others, which few seeds draw.
DRAWS += [("leader", seed) for seed in range(4, 20, 2)]


def fleet(script, **config):
    script = [lines.make_leader("n1", at_s=4.0), *script]
    scenario = scripted_scenario(script, has_disks=True, lease_s=LEASE_S, faults_s=END_S, **config)

    async def pause_balance(operator):
        await operator.pause_balance(NAMESPACE, reason="every stop counts")

    scenario.world.call_at(14.0, scenario.operator.submit, pause_balance)
    return scenario


def delay_suddenly(scenario, node, round_trip_s, *, at_s):
    links = links_of(node, (*scenario.nodes, *CLIENTS))
    scenario.world.call_at(at_s, lambda: congest(scenario, links, round_trip_s, rise_s=0.0))


def run_and_sample_leaders(scenario):
    """Return the set of nodes that led at each sample, from the event on."""
    samples = []

    def sample():
        running = [name for name, host in scenario.nodes.items() if host.is_up]
        samples.append({n for n in running if last_run_of_node(scenario, n).leader.is_leading})

    for step in range(int((END_S - EVENT_AT_S) / SAMPLE_S)):
        scenario.world.call_at(EVENT_AT_S + step * SAMPLE_S, sample)
    assert scenario.run().violation is None
    return samples


def run_scene(scene, seed):
    """Return the total time without a leader, and how many shards stopped."""
    nodes, slow, script = SCENES[scene]
    rng = random.Random(f"{scene} {seed}")
    scenario = fleet(script, seed=seed, nodes=nodes)
    round_trip_s = rng.uniform(*ROUND_TRIPS_S[seed % len(ROUND_TRIPS_S)])
    # Before the event, or between the messages of its transfer.
    offset_s = rng.choice([rng.uniform(-2.0, 0.0), rng.uniform(0.0, 0.01)])
    delay_suddenly(scenario, slow, round_trip_s, at_s=EVENT_AT_S + offset_s)
    frozen = {"n1"} if FREEZE in script else set()
    leaderless = sum(leaders <= frozen for leaders in run_and_sample_leaders(scenario))
    stops = shard_stop_times(scenario, since_s=EVENT_AT_S, until_s=END_S)
    return leaderless * SAMPLE_S, len(stops)


@pytest.mark.parametrize(("scene", "seed"), DRAWS)
def test_a_healthy_majority_has_a_leader_within_a_lease_and_no_shard_stops(scene, seed):
    leaderless_s, stops = run_scene(scene, seed)
    assert leaderless_s < LEASE_S
    # Until the old leader is back, every majority in this scene includes the slow node.
    if scene != "follower while the leader restarts":
        assert stops == 0


@pytest.mark.parametrize(("slow", "fast"), [("n2", "n3"), ("n3", "n2")])
def test_a_transfer_without_a_target_avoids_the_slow_follower(slow, fast):
    scenario = fleet([])
    scenario.world.call_at(EVENT_AT_S, scenario.operator.submit, Operator.transfer_leadership)
    delay_suddenly(scenario, slow, 0.6, at_s=EVENT_AT_S - 5.0)
    samples = run_and_sample_leaders(scenario)
    assert set().union(*samples) == {"n1", fast}
    assert samples.count(set()) <= 1  # a transfer to the slow one would end in another election
