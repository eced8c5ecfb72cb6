"""The benchmark of typed calls."""
