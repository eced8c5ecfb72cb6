"""Sets a drain's pace, and records the failures that decide its result."""
