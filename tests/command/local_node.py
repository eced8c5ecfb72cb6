"""Inspects the node that the endpoint `local://` starts.

With that endpoint, the first client starts a one-node coordinator as a background process, whose
`folder` holds its process ID. The tests of that feature use these functions to find the process and
see what it does. They read Linux's `/proc`.
"""

from pathlib import Path

from shard_coordinator import Operator

WAIT_S = 90
"""How long a test waits for the node, which may have to start on a busy machine."""


def read_node_pid(folder):
    return int((folder / "pid").read_text())


def is_running(pid):
    """Whether the process exists and is not a zombie."""
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


def has_tcp_socket(pid):
    process = Path(f"/proc/{pid}")
    owned = {str(link.readlink()) for link in (process / "fd").iterdir()}
    rows = (process / "net/tcp").read_text().splitlines()[1:]  # column 9 is the socket's inode
    return any(f"socket:[{row.split()[9]}]" in owned for row in rows)


async def fetch_cluster_id():
    """Return the cluster's ID. The request starts the node if none is running."""
    # The fixture `shard_node` has made `local://` the default endpoint.
    async with Operator(timeout_s=WAIT_S) as operator:
        return (await operator.cluster()).cluster_id
