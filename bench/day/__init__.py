"""Plays recorded days of traffic on the real controller, and on other balancing rules."""
