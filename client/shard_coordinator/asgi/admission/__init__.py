"""Decides when a request begins: it needs a slot, and then a turn."""
