"""Gives user code the state that Flask or Django would give a request. Imports neither."""
