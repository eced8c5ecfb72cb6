"""Kills for memory, with hashing, by default and with `memory_limit=`."""
