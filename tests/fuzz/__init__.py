"""Fuzzing of the decoders for network traffic, addresses and files."""
