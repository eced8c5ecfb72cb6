"""Sets up fleets and sends HTTP load for the other benchmarks."""
