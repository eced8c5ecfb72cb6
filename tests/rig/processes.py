"""Subprocess management for benchmarks and system tests, shared with the demo."""

from coordinator.demo.processes import TETHER, Processes, free_ports

__all__ = ["TETHER", "Processes", "free_ports"]
