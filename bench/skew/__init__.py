"""Measures a web service under skewed traffic, and compares it with HAProxy's hashing."""
