"""Measures what the leader can serve, so that it refuses more or hands over in time."""
