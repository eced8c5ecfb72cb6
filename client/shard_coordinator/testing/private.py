"""`private_node`: a coordinator for synchronous tests, on real time."""

import contextlib
import os
import tempfile
from collections.abc import Iterator

from shard_coordinator.network.endpoints import LOCAL
from shard_coordinator.network.local.local_folder import FOLDER_VARIABLE, TEST_PREFIX


@contextlib.contextmanager
def private_node() -> Iterator[None]:
    """Direct clients of `local://`, and those without `endpoints`, to a new, empty node.

    It starts on first use, and ends when its folder is deleted at the end of the block.
    """
    original = _take_variables()
    with tempfile.TemporaryDirectory(prefix=TEST_PREFIX, ignore_cleanup_errors=True) as folder:
        os.environ.update({"SHARDCTL_ENDPOINTS": LOCAL, FOLDER_VARIABLE: folder})
        try:
            yield
        finally:
            _take_variables()
            os.environ.update(original)


def _take_variables() -> dict[str, str]:
    """Remove the kit's variables, which include another cluster's credentials, and return them."""
    return {name: os.environ.pop(name) for name in [*os.environ] if name.startswith("SHARDCTL_")}
