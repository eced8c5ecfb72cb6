"""Slows down the links of one node."""

NODES = ("n1", "n2", "n3")
CLIENTS = ("e1", "e2", "e3", "e4", "r1", "r2", "o1", "c0", "c1", "c2")


def links_of(node, others=NODES + CLIENTS):
    return [pair for other in others if other != node for pair in ((node, other), (other, node))]


def congest(scenario, links, round_trip_s, rise_s=8.0):
    """Raise the round trip in steps too small to look like silence."""
    for step in range(1, 101):
        delays = dict.fromkeys(links, round_trip_s / 2 * step / 100)
        scenario.world.call_after(rise_s * step / 100, scenario.network.congested.update, delays)
