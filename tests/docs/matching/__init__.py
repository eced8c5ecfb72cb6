"""Runs the task lists of serving.md and web.md, with producers and consumers that long-poll."""
