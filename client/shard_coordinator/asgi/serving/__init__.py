"""Runs the application for a request that belongs in this worker."""
