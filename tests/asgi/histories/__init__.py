"""Random histories of requests to a `SqlStore` under faults, and their check."""
