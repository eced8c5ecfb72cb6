"""Runs the manual's examples that save state through a drain, a kill and a database outage."""
