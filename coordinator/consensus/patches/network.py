"""Patches that keep peer connections alive (`own-links`) and authenticate them (`closed-port`)."""

from typing import Final

from coordinator.consensus.patches.base import MemberOptions, RaftPatch

REDIAL_MIN_S: Final = 0.05
"""The shortest delay between connection attempts. It lets a restarted peer reconnect quickly."""
REDIAL_MAX_S: Final = 0.5
"""The longest delay between connection attempts. An unreachable peer costs about two attempts per
second and is reconnected within a second."""


class LinkKeepalive(RaftPatch):
    """Pings links, replaces silent ones and reconnects quickly.

    PySyncObj treats an idle link between followers as dead, so the first vote request after a
    leader failure closes the link instead of being sent.
    """

    name = "own-links"

    def prepare(self, options: MemberOptions) -> None:
        """Set the ping and reconnect intervals."""
        links, config = options.links, options.config
        # Longer than the gap between heartbeats, so that a leader's links need no pings.
        links.ping_after_s = 1.5 * config.ping_interval_s
        links.dead_after_s = config.link_dead_after_s
        links.redial_min_s = REDIAL_MIN_S
        links.redial_max_s = REDIAL_MAX_S


class PeerAuthentication(RaftPatch):
    """Accepts only members of this cluster, and requires certificates off loopback.

    Pickle is disabled separately, and unconditionally, by `base.adapter`.
    """

    name = "closed-port"

    def prepare(self, options: MemberOptions) -> None:
        """Enable the certificate, loopback and cluster checks."""
        options.links.certificates = options.config.certificates
        options.links.is_loopback_only = not options.config.insecure
        options.links.checks_cluster = True
