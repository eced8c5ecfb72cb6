"""Moves that even out the load."""
