"""One node half works. No shard stops, and new clients join and are told the present state.

n1 leads, and leases have their default length. e3 is drained before the fault and undrained during
it, so a node that misses changes would still call it drained.
"""

import itertools
import random
from functools import partial

import pytest

from coordinator.consensus import ConsensusNode
from coordinator.leader.slow_links import SlowLinkWatch
from shard_coordinator import Operator, Router
from shard_coordinator.network import calls
from tests.sim.system import lines
from tests.sim.system.congestion import CLIENTS, NODES, congest, links_of
from tests.sim.system.programs import NAMESPACE, ExecutorProgram, Program
from tests.sim.system.scripted import last_run_of_node, scripted_scenario, shard_stop_times

pytestmark = pytest.mark.long

FAULT_AT_S = 25.0
ASK_AT_S = FAULT_AT_S + 16.0
END_S = FAULT_AT_S + 45.0


def delay(scenario, node, **options):
    congest(scenario, links_of(node), **options)


def lose_packets(scenario, node):
    scenario.network.losses.update(dict.fromkeys(links_of(node), 0.2))


def block(scenario, node, others):
    for pair in links_of(node, others):
        scenario.network.block(*pair)


def restart_without_peers(scenario, node):
    block(scenario, node, NODES)
    scenario.nodes[node].kill()
    scenario.world.call_after(1.0, scenario.nodes[node].boot)


def fill_disk(scenario, node):
    scenario.nodes[node].disk.is_full = True


def slow_disk(scenario, node):
    disk = scenario.nodes[node].disk
    disk.clock, disk.sync_s = lambda: scenario.world.now, 1.0
    scenario.world.call_at(END_S, setattr, disk, "sync_s", 0.0)


def freeze_often(scenario, node):
    for at_s in range(int(FAULT_AT_S), int(END_S), 2):
        scenario.world.call_at(at_s + 0.1, scenario.nodes[node].pause)
        scenario.world.call_at(at_s + 1.6, scenario.nodes[node].resume)


FAULTS = {
    "gradual delay": partial(delay, round_trip_s=1.2),
    "steep delay": partial(delay, round_trip_s=2.0, rise_s=5.0),
    "sudden delay": partial(delay, round_trip_s=1.0, rise_s=0.0),
    "packet loss": lose_packets,
    "no peers": partial(block, others=NODES),
    "restart without peers": restart_without_peers,
    "no clients": partial(block, others=CLIENTS),
    "full disk": fill_disk,
    "slow disk": slow_disk,
    "freezes": freeze_often,
}


class StartsAt(random.Random):
    """Makes a client begin at the endpoint with this index."""

    def __init__(self, index):
        super().__init__(index)
        self.randrange = lambda _count: index


class NewClient(Program):
    """Asks once, with a new connection for each question, as `shardctl` does."""

    answers = None

    async def main(self, process, _rng):
        endpoints, clock = self.context.endpoints, self.machine.monotonic

        def options():
            return {"transport": self.transport(process), "rng": StartsAt(int(self.name[1]))}

        async with Operator(endpoints, monotonic=clock, **options()) as operator:
            status = (await operator.executor(NAMESPACE, "e3")).status
        async with Operator(endpoints, monotonic=clock, **options()) as operator:
            created = (await operator.namespace("new")).namespace
        async with Router(endpoints, namespace=NAMESPACE, clock=clock, **options()) as router:
            await router.ready(15.0)
            self.answers = (status, created, router.is_stale)

    def ensure_running(self):
        """Do not hide a failure by a restart."""


def fleet(**config):
    script = [lines.make_leader("n1", at_s=4.0), lines.drain("e3", at_s=15.0)]
    scenario = scripted_scenario(script, has_disks=True, lease_s=10.0, faults_s=END_S, **config)

    def act(at_s, action):
        async def perform(operator):
            operator._timeout_s = 10.0  # the default
            await action(operator)

        scenario.world.call_at(at_s, scenario.operator.submit, perform)

    act(14.0, lambda operator: operator.pause_balance(NAMESPACE, reason="every stop counts"))
    act(FAULT_AT_S + 1.0, lambda operator: operator.create_namespace("new"))
    act(FAULT_AT_S + 3.0, lambda operator: operator.undrain_executor(NAMESPACE, "e3"))
    return scenario


def run(scenario):
    """Return how many shards stopped during the fault, and how many terms it added."""
    terms = []
    for at_s in (FAULT_AT_S, END_S):
        scenario.world.call_at(at_s, lambda: terms.append(scenario.convergence.highest_term()))
    assert scenario.run().violation is None
    return len(shard_stop_times(scenario, since_s=FAULT_AT_S, until_s=END_S)), terms[1] - terms[0]


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["leader", "follower"])
@pytest.mark.parametrize("fault", FAULTS)
def test_no_shard_stops_and_new_clients_get_current_answers(fault, node):
    scenario = fleet()
    context, world, joined = scenario.context, scenario.world, []
    world.call_at(FAULT_AT_S, FAULTS[fault], scenario, node)
    clients = [NewClient(context, scenario._make_machine(f"c{n}"), f"c{n}") for n in range(3)]
    executor = ExecutorProgram(context, scenario._make_machine("e4"), "e4", {})
    world.call_at(ASK_AT_S, scenario.executors.update, {"e4": executor})
    for program in (*clients, executor):
        world.call_at(ASK_AT_S, program.boot)

    def note_executors():
        joined.extend(last_run_of_node(scenario, "n3").store.state.namespaces[NAMESPACE].executors)

    world.call_at(ASK_AT_S + 10.0, note_executors)
    stops, _ = run(scenario)
    assert stops == 0
    assert "e4" in joined
    assert [client.answers for client in clients] == [("active", "new", False)] * 3


def test_the_leader_of_five_nodes_hands_over_once():
    scenario = fleet(nodes=5)
    links = links_of("n1", (*NODES, "n4", "n5", *CLIENTS))
    scenario.world.call_at(FAULT_AT_S, congest, scenario, links, 1.2)
    assert run(scenario) == (0, 1)


def all_links(scenario, round_trip_s):
    congest(scenario, [*itertools.permutations(NODES, 2)], round_trip_s)


def others_almost_as_slow(scenario):
    delay(scenario, "n1", round_trip_s=0.45)
    congest(scenario, links_of("n2", ["n3"]), round_trip_s=0.3)


def all_disks(scenario):
    for node in NODES:
        slow_disk(scenario, node)


def only_follower(scenario):
    fill_disk(scenario, "n3")
    delay(scenario, "n2", round_trip_s=0.6)


def no_other_majority(scenario):
    fill_disk(scenario, "n3")
    delay(scenario, "n1", round_trip_s=0.5)


def only_outvoted_successors(scenario):
    for node in ("n2", "n3"):
        last_run_of_node(scenario, node).consensus.record_outvoted(is_outvoted=True)
    delay(scenario, "n1", round_trip_s=0.5)


def brief_delay(scenario):
    delay(scenario, "n1", round_trip_s=0.5, rise_s=2.0)
    scenario.world.call_after(2.5, scenario.network.congested.clear)


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(partial(all_links, round_trip_s=0.5), id="all links 0.5 s"),
        pytest.param(partial(all_links, round_trip_s=0.9), id="all links 0.9 s"),
        others_almost_as_slow,
        all_disks,
        only_follower,
        no_other_majority,
        only_outvoted_successors,
        brief_delay,
    ],
)
def test_a_leader_stays_if_no_other_would_be_faster(fault):
    scenario = fleet()
    scenario.world.call_at(FAULT_AT_S, fault, scenario)
    assert run(scenario) == (0, 0)


def test_an_old_slow_confirmation_causes_no_handover(monkeypatch):
    scenario = fleet()
    slow_down = partial(monkeypatch.setattr, ConsensusNode, "confirmation_round_s", 1.0)
    scenario.world.call_at(FAULT_AT_S, slow_down)
    assert run(scenario) == (0, 0)


@pytest.mark.parametrize("round_trip_s", [1.0, 1.5])
def test_the_search_for_a_successor_costs_no_lease_if_all_links_are_slow(round_trip_s, monkeypatch):
    def outcome():
        scenario = fleet()
        # Without random delays, the search's messages do not shift the draws for the others.
        scenario.world.rng.uniform = lambda low, high: (low + high) / 2
        links = [link for node in NODES for link in links_of(node)]
        scenario.world.call_at(FAULT_AT_S, congest, scenario, links, round_trip_s)
        return run(scenario)

    with_search = outcome()
    monkeypatch.setattr(SlowLinkWatch, "start", lambda _: None)
    assert with_search == outcome()


def test_shards_stop_if_a_congested_leader_stays(monkeypatch):
    monkeypatch.setattr(SlowLinkWatch, "start", lambda _: None)
    scenario = fleet()
    scenario.world.call_at(FAULT_AT_S, FAULTS["steep delay"], scenario, "n1")
    stops, terms = run(scenario)
    assert stops > 0 == terms


@pytest.mark.parametrize(
    ("fault", "notice"),
    [
        (FAULTS["gradual delay"], "follower n2 lagged by 1."),
        (slow_disk, "follower n2 lagged by"),
        (freeze_often, "follower n2 reconnected"),
        (lambda *_: None, ""),
    ],
)
def test_the_leader_names_the_follower_that_lags_or_reconnects(fault, notice):
    scenario, views = fleet(), []

    async def ask_leader(operator):
        url = scenario.context.endpoints[0]
        views.append(await operator.connection.send_to(url, calls.cluster(), timeout_s=5.0))

    scenario.world.call_at(FAULT_AT_S, fault, scenario, "n2")
    scenario.world.call_at(ASK_AT_S, scenario.operator.submit, ask_leader)
    run(scenario)
    text = "; ".join(views[0].notices)
    assert notice in text
    assert bool(text) == bool(notice)
    assert "n3" not in text
    assert not views[0].warnings
