"""Parses what people write: keys, durations and settings files. The server shares it."""
