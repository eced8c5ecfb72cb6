"""After a forced recovery, the only surviving member adopts the empty ones.

In a forced recovery, an operator makes one node continue from its own log after the others have
lost theirs.

A node that starts empty is quarantined: it may not vote, and sends `rejoin` with a nonce that
identifies its new state. If the reply *adopts* it, it may vote for that survivor alone. The
survivor adopts only the first nonce of each member, because that process may already have voted. It
stops adopting once a second member has the state and reports `admitted`.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Its `engine` is
the Raft library's object, with the term and the log.
"""

import pytest

from tests.consensus.harness import Harness
from tests.consensus.rejoin import receive_rejoin_ack, start_quarantined_member


@pytest.mark.parametrize(("adopts", "voted_terms"), [(True, [8]), (False, [])])
def test_an_empty_member_votes_only_for_the_survivor_that_adopts_it(adopts, voted_terms):
    harness, nonce = start_quarantined_member()
    receive_rejoin_ack(harness, "n2", nonce, term=7, adopts=adopts)
    harness.receive_vote_request("n3", term=8)
    assert harness.take_voted_terms("n3") == []
    harness.receive_vote_request("n2", term=8)
    assert harness.take_voted_terms("n2") == voted_terms
    assert harness.raft.is_quarantined


def test_an_adoption_for_another_nonce_is_ignored():
    harness, _ = start_quarantined_member()
    receive_rejoin_ack(harness, "n2", "another nonce", term=7, adopts=True)
    harness.receive_vote_request("n2", term=8)
    assert harness.take_voted_terms() == []


def test_an_admitted_member_is_not_adopted():
    harness = Harness()
    receive_rejoin_ack(harness, "n2", "any", term=7, adopts=True)
    assert harness.engine.term == 0  # the reply with the survivor's term 7 was ignored


def sole_survivor():
    """Return n1 as it is after a forced recovery, before another member has the state."""
    harness = Harness(with_quarantine=True)
    quarantine = next(patch for patch in harness.raft.patches if patch.name == "quarantine")
    harness.raft.is_quarantined = False
    quarantine._is_sole_survivor = True
    return harness


def is_rejoin_adopted(harness, peer, nonce):
    """Deliver a `rejoin` from `peer`, and return whether the reply adopts it."""
    harness.discard_sent()
    # `views` has the nonces that the sender knows, by member. Adoption does not depend on it.
    harness.receive(peer, "rejoin", nonce=nonce, views={})
    (reply,) = harness.take_sent(peer, "rejoin_ack")
    return reply.get("adopts", False)


def test_a_survivor_adopts_one_nonce_per_member_until_one_is_admitted():
    harness = sole_survivor()
    assert is_rejoin_adopted(harness, "n2", nonce="first")
    assert not is_rejoin_adopted(harness, "n2", nonce="second")
    assert is_rejoin_adopted(harness, "n2", nonce="first")
    assert is_rejoin_adopted(harness, "n3", nonce="third")
    harness.receive("n3", "admitted", nonce="third")
    assert not is_rejoin_adopted(harness, "n2", nonce="first")
    # The journal's note that n1 is the sole survivor is cleared too.
    assert harness.engine.log.notes["sole"] == ""
