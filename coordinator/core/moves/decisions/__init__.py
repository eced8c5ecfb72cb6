"""Starts the assignments and moves that must happen, and acts on their deadlines."""
