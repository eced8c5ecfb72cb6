"""Runs the task lists of transport.md and web.md, with producers and consumers that long-poll."""
