"""The hello, the first message between two nodes, is validated field by field.

It names the sender, the recipient and the cluster. `formats` is the (oldest, newest) log format
that the sender reads, `messages` the newest version of the set of Raft messages that it reads, and
`members` its member list as (revision, addresses).
"""

import pytest

from coordinator.consensus.base.codec import HANDSHAKE_BYTES_MAX, Malformed, pack, unpack
from coordinator.consensus.transport.addresses import ADDRESS_CHARS_MAX, MOVED_MAX
from coordinator.consensus.transport.handshake import (
    Hello,
    Rejection,
    check_formats,
    check_hello,
    decode_hello,
    encode_hello,
)
from tests.consensus.transport.lone_member import hello_from

MEMBERS = {"n1": "a:1", "n2": "b:2", "n3": "c:3"}
VALID_FIELDS = unpack(encode_hello(hello_from("n2")))
"""The fields of a valid hello from n2, as a dict."""


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (hello_from("n2", to="n3"), "this is n1, not n3"),
        (hello_from("n9", to="n1"), "n9 is not a configured peer"),
        (hello_from("n1", to="n1"), "n1 is not a configured peer"),
    ],
    ids=["meant for another", "unknown", "itself"],
)
def test_an_invalid_hello_is_rejected(hello, reason):
    rejection = check_hello(hello, own_name="n1", members=MEMBERS, cluster_id=None)
    assert rejection is not None
    assert rejection.reason.startswith(reason)


@pytest.mark.parametrize("field", ["name", "to", "api_url", "address"])
def test_a_hello_cannot_inject_newlines_into_headers_or_logs(field):
    with pytest.raises(Malformed):
        decode_hello(pack(VALID_FIELDS | {field: "http://n2\r\nX-Evil: 1"}))


@pytest.mark.parametrize(
    "field",
    [
        {"messages": "2"},
        {"members": 1},
        {"members": [-1, {}]},
        {"members": [1, {"c": 1}]},
        {"members": [1, {"c": "no port"}]},
        {"members": [1, {"c\n": "c.test:1"}]},
    ],
)
def test_a_hello_with_an_invalid_field_is_malformed(field):
    with pytest.raises(Malformed):
        decode_hello(pack(VALID_FIELDS | field))


@pytest.mark.parametrize(
    "formats", [None, 1, (1,), (0, 1), (2, 1), (1, 1 << 17), (True, 1), (1, "2")]
)
def test_a_hello_with_an_invalid_range_of_log_formats_is_malformed(formats):
    with pytest.raises(Malformed):
        decode_hello(pack(VALID_FIELDS | {"formats": formats}))


def test_a_hello_in_another_wire_format_is_rejected_with_both_versions():
    reply = decode_hello(pack(VALID_FIELDS | {"format": 99}))
    assert reply == Rejection("format 99 is not supported; expected 1")


def test_a_hello_of_an_older_version_without_the_newer_fields_implies_message_set_1():
    fields = dict(VALID_FIELDS)
    del fields["messages"], fields["members"]
    assert decode_hello(pack(fields)).messages == 1


def test_the_largest_hello_fits_the_handshake():
    """`moved` maps each member with a new address to (revision, address)."""
    # A node's name has at most 63 characters.
    moved = {f"{number:063}": (1 << 61, "h" * ADDRESS_CHARS_MAX) for number in range(MOVED_MAX)}
    hello = Hello(
        name="n" * 63,
        to="m" * 63,
        cluster_id="c" * 36,
        api_url="u" * 512,
        address="a" * ADDRESS_CHARS_MAX,
        moved=moved,
        formats=(1, 2),
    )
    encoded = encode_hello(hello)
    assert len(encoded) < HANDSHAKE_BYTES_MAX
    assert decode_hello(encoded) == hello


NO_FORMAT_YET = 0
"""Stands for the log format of a cluster that does not have one yet."""


@pytest.mark.parametrize(
    ("formats", "cluster_format"),
    [((1, 1), NO_FORMAT_YET), ((5, 6), NO_FORMAT_YET), ((1, 2), 2), ((2, 3), 2)],
)
def test_a_member_that_reads_the_log_format_of_the_cluster_is_accepted(formats, cluster_format):
    assert check_formats(hello_from("n2", formats=formats), cluster_format) is None


@pytest.mark.parametrize(
    ("formats", "advice"),
    [
        ((1, 1), "reads formats 1 to 1, and this cluster uses 2: n2 needs a newer version"),
        ((3, 4), "n2 needs an older version"),
    ],
)
def test_a_member_that_cannot_read_log_format_2_is_refused_with_advice(formats, advice):
    cluster_format = 2
    assert advice in str(check_formats(hello_from("n2", formats=formats), cluster_format))
