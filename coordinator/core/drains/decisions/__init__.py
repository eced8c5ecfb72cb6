"""Lets a drain's moves follow their starts, and records the failures that decide its result."""
