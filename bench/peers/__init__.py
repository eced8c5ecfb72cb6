"""Runs the systems that the coordinator is compared with."""
