"""Broken shards and executors: the evidence, the verdict, and what follows from it."""
