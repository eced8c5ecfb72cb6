"""The conditions that operators are told about: their table, and the detectors in it."""
