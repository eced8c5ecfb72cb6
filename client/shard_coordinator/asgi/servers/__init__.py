"""Adapts the middleware to ASGI servers and frameworks: how they start, nest it and exit."""
