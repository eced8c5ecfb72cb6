"""A drain's order, pace and result."""
