"""Fits the API's connection limit to the file descriptor limit.

Some descriptors are reserved, so that API clients cannot starve Raft and the journal.
"""

import logging
import resource
from typing import Final

log = logging.getLogger("coordinator.process")

RESERVED: Final = 2_304
"""Descriptors that API connections may not use: 2,048 for requests forwarded to the leader; the
rest for peers, journal, logs and listeners."""


def raise_limit(connections: int) -> None:
    """Raise the soft descriptor limit to fit `connections`, up to the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = connections + RESERVED
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def max_connections(connections: int) -> int:
    """Reduce `connections` to what the descriptor limit allows, with a warning."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return connections
    # Under a low limit, connections get half of the descriptors.
    allowed = min(connections, max(soft - RESERVED, soft // 2))
    if allowed < connections:
        log.warning(
            "connections_bounded connections=%d files=%d advice=%s",
            allowed,
            soft,
            f"if this node needs more than {allowed} connections, raise the open file limit to"
            f" {connections + RESERVED} (ulimit -n, or LimitNOFILE under systemd)",
        )
    return allowed
