"""Measures the ASGI middleware under real uvicorn servers."""
