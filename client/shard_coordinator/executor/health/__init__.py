"""Liveness, readiness and metrics of one executor."""
