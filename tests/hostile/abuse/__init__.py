"""Benchmark of service to legitimate clients during a denial-of-service attack."""
