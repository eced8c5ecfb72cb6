"""Measures the README's counter under uvicorn, beside the same application on Redis."""
