"""Lets consensus tests play the peers of a node that has lost its Raft state and rejoins.

A node that starts empty is *quarantined*: it may have forgotten a vote, so it must not vote yet. It
sends `rejoin` with a nonce that identifies its new state, and each peer replies `rejoin_ack`. A
`Harness` runs that node, n1, on a manual clock, and queues the messages that it sends.
"""

from tests.consensus.harness import Harness


def take_rejoin_nonce(harness: Harness) -> str:
    """Return the nonce of n1, which all its queued `rejoin` messages carry."""
    (nonce,) = {message["nonce"] for message in harness.take_sent(kind="rejoin")}
    return nonce


def start_quarantined_member(**options) -> tuple[Harness, str]:
    """Start n1, let it send `rejoin`, and return its harness and its nonce."""
    harness = Harness(with_quarantine=True, **options)
    harness.advance(0.2)
    return harness, take_rejoin_nonce(harness)


def receive_rejoin_ack(
    harness: Harness, peer, nonce, *, term, fresh=False, admitted=True, views=None, **fields
):
    """Deliver the reply of `peer`, whose own nonce is "PEER-nonce", to the `rejoin` with `nonce`.

    A peer is `fresh` while it is in term 0, and `admitted` if it is not quarantined itself. `views`
    holds the nonces that it knows, by member.
    """
    harness.receive(
        peer,
        "rejoin_ack",
        nonce=nonce,
        own=f"{peer}-nonce",
        term=term,
        fresh=fresh,
        admitted=admitted,
        views=views or {},
        **fields,
    )
