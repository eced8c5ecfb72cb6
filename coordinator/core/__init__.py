"""Deterministic decision logic, with no I/O, clock or randomness."""
