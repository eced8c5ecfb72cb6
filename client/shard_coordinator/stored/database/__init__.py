"""The SQL backend of `SqlStore`."""
