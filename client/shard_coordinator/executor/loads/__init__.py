"""Turns measurements into the loads and signals of a heartbeat. See docs/workers/load.md."""
