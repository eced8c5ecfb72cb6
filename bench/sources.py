"""Makes a benchmark's web servers and their node run the product of another source tree."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from tests.rig.web_servers import Servers, run_servers


@contextlib.asynccontextmanager
async def run_servers_of(tree: Path, folder: Path) -> AsyncIterator[Servers]:
    """Yield `Servers` that import the product from `tree`, and `bench` from the working tree.

    `python -m` looks in its working directory first, so the packages are linked into `folder`.
    """
    for package in (tree / "coordinator", tree / "client" / "shard_coordinator"):
        (folder / package.name).symlink_to(package.resolve(strict=True))
    async with run_servers(folder) as servers:
        yield servers
