"""Fuzzing of the decoders for peer traffic and stored data."""
