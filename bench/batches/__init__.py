"""The benchmark of `call_many`."""
