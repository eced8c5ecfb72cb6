"""`Addresses`, one node's view of where the Raft members are.

A move gives a member a new address. It overrides the peer table in the settings, and the move with
the highest revision wins. `learn` applies moves and returns the members whose address changed, and
`moved` holds the known moves. `check` returns None, or the reason why a peer's address is refused.
"""

import json
from typing import NamedTuple

import pytest

from coordinator.consensus.base.codec import Malformed
from coordinator.consensus.transport.addresses import (
    ADDRESS_CHARS_MAX,
    MOVED_MAX,
    Addresses,
    decode_moved,
)

TABLE = {"n1": "a:1", "n2": "b:2", "n3": "c:3"}


class Move(NamedTuple):
    revision: int
    address: str


def addresses_of_n1(stored=None):
    return Addresses(own_name="n1", configured=TABLE, stored=stored)


def test_the_configured_address_applies_until_a_newer_revision():
    addresses = addresses_of_n1()
    assert addresses.lookup("n2") == "b:2"
    assert addresses.learn({"n2": Move(revision=7, address="d:4")}) == ["n2"]
    assert addresses.lookup("n2") == "d:4"
    assert addresses.learn({"n2": Move(revision=6, address="e:5")}) == []
    assert addresses.learn({"n2": Move(revision=7, address="e:5")}) == []
    assert addresses.lookup("n2") == "d:4"
    assert addresses.learn({"n2": Move(revision=8, address="b:2")}) == ["n2"]
    assert addresses.lookup("n2") == "b:2"


def test_a_move_to_the_configured_address_is_recorded_without_effect():
    addresses = addresses_of_n1()
    assert addresses.learn({"n2": Move(revision=7, address="b:2")}) == []
    assert addresses.moved == {"n2": Move(revision=7, address="b:2")}


def test_a_move_of_an_unknown_member_is_ignored():
    addresses = addresses_of_n1()
    assert addresses.learn({"n9": Move(revision=7, address="d:4")}) == []
    assert addresses.moved == {}


# In the next tests, n1 has moved from a:1 to d:4, and an operator then edits its address to e:5.
# An edit of the settings gets no revision of its own, so n1 announces it under that of the move.
EDITED_TABLE = TABLE | {"n1": "e:5"}


@pytest.mark.parametrize(
    ("ran_at", "announced_moves"),
    [("a:1", {}), ("d:4", {"n1": Move(revision=7, address="e:5")})],
    ids=["the replaced process", "its successor"],
)
def test_only_the_process_at_the_moved_address_announces_an_edited_one(ran_at, announced_moves):
    """`ran_at` is where this process ran before the edit.

    The process at a:1 was replaced by the move. If it announced an edit, it would become n1 again.
    """
    before_edit = Addresses(own_name="n1", configured=TABLE | {"n1": ran_at}, stored=None)
    before_edit.learn({"n1": Move(revision=7, address="d:4")})
    restarted = Addresses(own_name="n1", configured=EDITED_TABLE, stored=before_edit.to_json())
    restarted.claim_own_address()  # puts the configured address in its own move, if it has one
    assert restarted.moved == announced_moves


@pytest.mark.parametrize(
    ("configured", "known_revision", "expected"),
    [(EDITED_TABLE, 7, "e:5"), (TABLE, 7, "d:4"), (EDITED_TABLE, 8, "d:4")],
    ids=["same edit", "no edit", "same edit and a newer move"],
)
def test_a_peer_accepts_an_edited_address_only_with_the_same_edit_and_no_newer_move(
    configured, known_revision, expected
):
    stored = json.dumps({"n1": Move(revision=known_revision, address="d:4")})
    peer = Addresses(own_name="n2", configured=configured, stored=stored)
    peer.learn({"n1": Move(revision=7, address="e:5")})
    assert peer.lookup("n1") == expected


def test_moves_round_trip_through_json():
    addresses = addresses_of_n1()
    addresses.learn({"n2": Move(revision=7, address="d:4")})
    assert addresses_of_n1(addresses.to_json()).lookup("n2") == "d:4"


def test_only_the_latest_address_is_accepted():
    addresses = addresses_of_n1()
    assert addresses.check("n2", "b:2") is None
    assert "node.peers must match" in addresses.check("n2", "d:4")
    addresses.learn({"n2": Move(revision=7, address="d:4")})
    assert addresses.check("n2", "d:4") is None
    assert "is obsolete; stop it" in addresses.check("n2", "b:2")


@pytest.mark.parametrize(
    "message",
    [
        None,
        [],
        {"n1": None},
        {"n1": (1,)},  # a move is (revision, address)
        {"n1": (0, "a:1")},  # revisions start at 1
        {"n1": (1 << 63, "a:1")},
        {"n1": (True, "a:1")},
        {"n1": (1, "")},
        {"n1": (1, "a" * (ADDRESS_CHARS_MAX + 1))},
        {"n1": (1, b"a:1")},
        {b"n1": (1, "a:1")},
        {str(number): (1, "a:1") for number in range(MOVED_MAX + 1)},
    ],
)
def test_received_moves_are_validated(message):
    with pytest.raises(Malformed):
        decode_moved(message)
