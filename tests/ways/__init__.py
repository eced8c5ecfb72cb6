"""Checks each way into user code against each promise, under each kind of stop."""
