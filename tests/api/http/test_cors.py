"""The origins that may read from a node are the API URLs of its cluster's members.

Peers announce those URLs themselves, so a malformed one must not reach a response header.
"""

from dataclasses import replace

from coordinator.api.http.cors import cluster_origins, content_security_policy
from coordinator.consensus import PeerStatus, Status

LEADER_STATUS = Status(
    name="n1",
    role="leader",
    term=1,
    leader="n1",
    has_quorum=True,
    cluster_id="c",
    commit_index=1,
    applied_index=1,
    log_entries=1,
    log_bytes=1,
    snapshot_index=0,
    snapshot_bytes=0,
    snapshot_age_s=None,
    leader_contact_age_s=0.0,
    peers=(),
)


def status_with_peers(**peers: str | None) -> Status:
    """Return a Raft status whose peers announce these API URLs."""
    peer_statuses = [
        PeerStatus(
            name=name,
            address="h:1",
            connected=True,
            api_url=url,
            match_index=0,
            last_heard_age_s=0.0,
            quarantined=False,
        )
        for name, url in peers.items()
    ]
    return replace(LEADER_STATUS, peers=tuple(peer_statuses))


def test_malformed_urls_of_peers_are_left_out_of_the_origins_and_the_policy():
    origins = cluster_origins(
        "http://n1:7070",
        status_with_peers(
            n2="https://N2.example:7070/",
            n3="http://x; script-src *",
            n4="http://a b",
            n5=None,
            n6="http://[::1]:7070",
            n7="javascript:1",
        ),
        {"n5": "http://moved:1"},  # the URL recorded when the member was moved
    )
    assert origins == (
        "http://n1:7070",
        "https://n2.example:7070",
        "http://moved:1",
        "http://[::1]:7070",
    )
    assert content_security_policy(origins).endswith(
        "connect-src 'self' http://n1:7070 https://n2.example:7070 http://moved:1 http://[::1]:7070"
    )
