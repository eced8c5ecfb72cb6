"""Runs, paces, measures and cancels the user's functions."""
