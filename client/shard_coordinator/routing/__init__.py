"""Finds the owner of a key in a local copy of the routing table, and takes calls to it."""
