"""Benchmark of the first lookups of new keys in an open namespace."""
