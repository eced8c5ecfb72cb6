"""A fixture for tests that run whole seeds."""

import logging

import pytest


@pytest.fixture
def no_logging():
    """Nodes log every injected fault, and the outcome of a run already reports its failure."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)
