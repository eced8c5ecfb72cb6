"""Like TCP, the simulated network keeps messages in order and loses them only on disconnect.

Each test starts with two connected nodes. In their `events`, "+a" means that a connection to a
opened, "-a" that it closed, and bytes are a message. A node that is not *listening* is paused.
`sever` breaks a connection, `block` partitions one direction, `lose` sets packet loss, and `forget`
closes the connections of a process that exited. A *stray* is a late copy of a message, which real
TCP would not deliver.
"""

import pytest

from tests.sim.network import Network
from tests.sim.world import World


class Recorder:
    """A node that records its events."""

    def __init__(self, name):
        self.name = name
        self.is_alive = True
        self.is_listening = True
        self.events = []

    def on_open(self, peer):
        self.events.append(f"+{peer}")

    def on_close(self, peer):
        self.events.append(f"-{peer}")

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
    assert network.endpoints["a"].events == ["+b"]
    return world, network, network.endpoints["a"], network.endpoints["b"]


def test_messages_of_one_connection_keep_their_order():
    world, network, _, b = connected_pair()
    for number in range(50):
        network.send("a", "b", [b"%d" % number])
        world.run_until(world.now + 0.005)
    world.run_until(world.now + 1)
    assert b.events[1:] == [b"%d" % number for number in range(50)]


def test_broken_connection_drops_messages_in_flight_and_reconnects():
    world, network, a, b = connected_pair()
    network.send("a", "b", [b"lost"])
    network.sever("a", "b")
    world.run_until(world.now + 2)
    network.send("a", "b", [b"kept"])
    world.run_until(world.now + 1)
    assert a.events == ["+b", "-b", "+b"]
    assert b.events == ["+a", "-a", "+a", b"kept"]


def test_a_short_block_delays_and_a_long_one_ends_the_connection():
    world, network, a, b = connected_pair()
    network.block("a", "b")
    network.send("a", "b", [b"late"])
    world.run_until(world.now + 0.5)
    assert b.events == ["+a"]
    network.unblock("a", "b")
    assert b.events == ["+a", b"late"]
    network.block("a", "b")
    world.run_until(world.now + 3)
    assert b.events[-1] == "-a"
    assert a.events[-1] == "-b"


def test_paused_node_reads_buffered_messages_on_resume():
    world, network, _, b = connected_pair()
    b.is_listening = False
    network.send("a", "b", [b"1", b"2"])
    world.run_until(world.now + 0.5)
    assert b.events == ["+a"]
    b.is_listening = True
    network.resumed("b")
    assert b.events == ["+a", b"1", b"2"]


def test_killed_nodes_messages_arrive_before_the_disconnect():
    world, network, _, b = connected_pair()
    network.send("a", "b", [b"last"])
    network.forget("a")
    del network.endpoints["a"]
    world.run_until(world.now + 1)
    assert b.events == ["+a", b"last", "-a"]


def test_lost_segments_come_late_and_in_order():
    world, network, _, b = connected_pair(delay_s=(0.001, 0.002))
    network.lose("a", "b", ratio=0.6)
    for number in range(20):
        network.send("a", "b", [b"%d" % number])
    world.run_until(world.now + 0.1)
    arrived = len(b.events)
    assert arrived < 15  # many of the 20 still wait for a retransmission
    world.run_until(world.now + 10)
    assert b.events[1:] == [b"%d" % number for number in range(20)]
    network.lose("a", "b", ratio=0.0)
    network.send("a", "b", [b"soon"])
    world.run_until(world.now + 0.01)
    assert b.events[-1] == b"soon"


def test_a_stray_copy_arrives_even_after_a_reconnect():
    world, network, _, b = connected_pair()
    network.stray_ratio = 1.0
    network.send("a", "b", [b"twice"])
    network.sever("a", "b")
    world.run_until(world.now + 5)
    # The original was lost with the connection, so this is the copy.
    assert b.events == ["+a", "-a", "+a", b"twice"]
    network.send("a", "b", [b"again"])
    world.run_until(world.now + 5)
    assert b.events[-2:] == [b"again", b"again"]


def test_strays_do_not_survive_a_restart():
    world, network, _, b = connected_pair()
    network.stray_ratio = 1.0
    network.send("a", "b", [b"former"])
    network.forget("a")
    network.endpoints["a"] = Recorder("a")
    world.run_until(world.now + 5)
    assert b.events == ["+a", b"former", "-a", "+a"]  # the original, but no copy


def test_clock_has_its_own_rate_and_offset():
    world = World("test")
    fast, slow = world.clock(rate=1.1, offset_s=100.0), world.clock(rate=0.9, offset_s=0.0)
    before = (fast(), slow())
    world.run_until(10.0)
    assert fast() - before[0] == pytest.approx(11.0, abs=0.001)
    assert slow() - before[1] == pytest.approx(9.0, abs=0.001)
