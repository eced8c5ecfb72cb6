"""Fixtures for the tests in this folder, which send hostile input to a node.

`node` is one real node in this process, which the tests share, and `api` is an HTTP client of it.
Importing the fixtures here makes pytest offer them to this folder.
"""

from tests.api.conftest import api, node

__all__ = ["api", "node"]
