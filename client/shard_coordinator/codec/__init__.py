"""Turns values into snapshots and back."""
