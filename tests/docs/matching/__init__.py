"""Runs the task lists of web.md, and others with their own transport, with consumers that poll."""
