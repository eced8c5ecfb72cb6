"""Compares balancing methods on real loads: hashing, two published rules and our planner."""
