"""Like TCP, the simulated network keeps messages in order and loses them only on disconnect.

It connects the Raft nodes of the consensus simulation. The tests start with two connected nodes,
and `world` is the virtual clock. `sever` breaks a connection, and `block` partitions one direction.
A *stray* is a late copy of a message, which real TCP would not deliver. The last test covers the
drifting clocks that `world` gives to nodes.
"""

import pytest

from tests.sim.network import Network
from tests.sim.world import World


class Recorder:
    """A node that records its events. It counts as paused while it is alive but not running."""

    def __init__(self, name):
        self.name = name
        self.is_alive = True
        self.is_running = True
        self.events = []

    def on_open(self, peer):
        self.events.append(f"opened {peer}")

    def on_close(self, peer):
        self.events.append(f"closed {peer}")

    def on_message(self, _peer, frame):
        self.events.append(frame)


def connected_pair(delay_s=(0.001, 0.1)):
    """Return a world, a network and its connected nodes "a" and "b"."""
    world = World("test")
    network = Network(world, delay_s)
    for name in ("a", "b"):
        network.endpoints[name] = Recorder(name)
    network.start(["a", "b"])
    world.run_until(1.0)
    assert network.endpoints["a"].events == ["opened b"]
    return world, network, network.endpoints["a"], network.endpoints["b"]


def test_messages_of_one_connection_keep_their_order():
    world, network, _, b = connected_pair()
    for number in range(50):
        network.send("a", "b", [b"%d" % number])
        world.run_for(0.005)
    world.run_for(1)
    assert b.events == ["opened a", *(b"%d" % number for number in range(50))]


def test_broken_connection_drops_messages_in_flight_and_reconnects():
    world, network, a, b = connected_pair()
    network.send("a", "b", [b"lost"])
    network.sever("a", "b")
    world.run_for(2)
    network.send("a", "b", [b"kept"])
    world.run_for(1)
    assert a.events == ["opened b", "closed b", "opened b"]
    assert b.events == ["opened a", "closed a", "opened a", b"kept"]


def test_a_short_block_delays_and_a_long_one_ends_the_connection():
    world, network, a, b = connected_pair()
    network.block("a", "b")
    network.send("a", "b", [b"late"])
    world.run_for(0.5)
    assert b.events == ["opened a"]
    network.unblock("a", "b")
    assert b.events == ["opened a", b"late"]
    network.block("a", "b")
    world.run_for(3)
    assert b.events[-1] == "closed a"
    assert a.events[-1] == "closed b"


def test_paused_node_reads_buffered_messages_on_resume():
    world, network, _, b = connected_pair()
    b.is_running = False
    network.send("a", "b", [b"1", b"2"])
    world.run_for(0.5)
    assert b.events == ["opened a"]
    b.is_running = True
    network.deliver_buffered("b")
    assert b.events == ["opened a", b"1", b"2"]


def test_killed_nodes_messages_arrive_before_the_disconnect():
    world, network, _, b = connected_pair()
    network.send("a", "b", [b"last"])
    network.close_connections_of("a")
    del network.endpoints["a"]
    world.run_for(1)
    assert b.events == ["opened a", b"last", "closed a"]


def test_lost_segments_come_late_and_in_order():
    world, network, _, b = connected_pair(delay_s=(0.001, 0.002))
    network.set_packet_loss("a", "b", ratio=0.6)
    for number in range(20):
        network.send("a", "b", [b"%d" % number])
    world.run_for(0.1)
    assert len(b.events) < 15  # many of the 20 still wait for a retransmission
    world.run_for(10)
    assert b.events == ["opened a", *(b"%d" % number for number in range(20))]
    network.set_packet_loss("a", "b", ratio=0.0)
    network.send("a", "b", [b"soon"])
    world.run_for(0.01)
    assert b.events[-1] == b"soon"


def test_a_stray_copy_arrives_even_after_a_reconnect():
    world, network, _, b = connected_pair()
    network.stray_ratio = 1.0
    network.send("a", "b", [b"twice"])
    network.sever("a", "b")
    world.run_for(5)
    # The original was lost with the connection, so this is the copy.
    assert b.events == ["opened a", "closed a", "opened a", b"twice"]
    network.send("a", "b", [b"again"])
    world.run_for(5)
    assert b.events[-2:] == [b"again", b"again"]


def test_strays_do_not_survive_a_restart():
    world, network, _, b = connected_pair()
    network.stray_ratio = 1.0
    network.send("a", "b", [b"former"])
    network.close_connections_of("a")
    network.endpoints["a"] = Recorder("a")
    world.run_for(5)
    assert b.events == ["opened a", b"former", "closed a", "opened a"]  # the original, but no copy


def test_clock_has_its_own_rate_and_offset():
    world = World("test")
    fast, slow = world.clock(rate=1.1, offset_s=100.0), world.clock(rate=0.9, offset_s=0.0)
    fast_before, slow_before = fast(), slow()
    world.run_until(10.0)
    assert fast() - fast_before == pytest.approx(11.0, abs=0.001)
    assert slow() - slow_before == pytest.approx(9.0, abs=0.001)
