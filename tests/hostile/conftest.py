"""Reuses the shared node of the API tests."""

from tests.api.conftest import api, node

__all__ = ["api", "node"]
