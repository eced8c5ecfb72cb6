"""Measures the ASGI middleware under uvicorn, and compares it with Redis and PostgreSQL."""
