"""A fixture for tests that run a whole simulation, with the random faults of one seed."""

import logging

import pytest


@pytest.fixture
def no_logging():
    """Turn logging off. Nodes would log every injected fault, and a run reports its own failure."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)
