"""Compares the speed of the core operations with that of an earlier commit."""
