"""`private_node`: a coordinator for synchronous tests, on real time."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from unittest import mock

from shard_coordinator._support.endpoints import LOCAL
from shard_coordinator._support.local_folder import FOLDER_VARIABLE


@contextlib.contextmanager
def private_node() -> Iterator[None]:
    """Direct clients of `local://`, and those without `endpoints`, to a new, empty node.

    It starts on first use, and ends when its folder is deleted at the end of the block.
    """
    with (
        tempfile.TemporaryDirectory(prefix="shard-node-", ignore_cleanup_errors=True) as folder,
        mock.patch.dict(os.environ),
    ):
        for name in [name for name in os.environ if name.startswith("SHARDCTL_")]:
            del os.environ[name]  # another cluster's credentials
        os.environ.update({"SHARDCTL_ENDPOINTS": LOCAL, FOLDER_VARIABLE: folder})
        yield
