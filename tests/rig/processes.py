"""Subprocess management for benchmarks and system tests, shared with the demo."""

from coordinator.demo.processes import DIE_WITH_PARENT_SCRIPT, Processes

__all__ = ["DIE_WITH_PARENT_SCRIPT", "Processes"]
