"""Job delay under changing load, compared with database locks and a queue."""
