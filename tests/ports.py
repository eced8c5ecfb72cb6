"""Loopback ports for the servers that tests and benchmarks start."""

from coordinator.demo.ports import free_port, free_ports

__all__ = ["free_port", "free_port_pair", "free_ports"]


def free_port_pair() -> int:
    """Return a free port whose successor is free too, as a node's API and Raft need by default."""
    port = free_port()
    while (successor := free_port()) != port + 1:
        port = successor
    return port
