"""Hypothesis strategies for the executor names, shard keys and invalid bodies of machine.py.

That module sends random sequences of valid and forged requests to real nodes, and compares the
responses with a model. The few names and keys here make its requests meet on the same executors and
shards.
"""

from hypothesis import strategies as st

from coordinator.core.model.types import EPOCH_MAX
from tests.hostile.threaded_cluster import NODES

NAMES = ("e1", "e2", "e.3:x@y")
KEYS = (
    "0",
    "orders",
    "a/b",
    "..",
    "%2F",
    "a b?c#d",
    "\u043a\u043b\u044e\u0447",
    "\u202ertl",
    "\u00e9" * 128,
)
"""Keys that incorrect escaping in a path, header or log would corrupt."""

executor_names = st.sampled_from(NAMES)
shard_keys = st.sampled_from(KEYS)
node_indexes = st.integers(0, NODES - 1)
epochs = st.integers(0, EPOCH_MAX)
# Bodies that every route in `ROUTES_WITH_A_BODY` must reject with a 4xx status.
invalid_bodies = st.one_of(
    st.binary(min_size=1, max_size=40).filter(lambda data: b"{" not in data),  # {} is valid
    st.sampled_from(
        [
            b"null",
            b"[]",
            b'{"incarnation":"x"}',
            b'{"incarnation":"x","sequence":1e999,"joining":true}',
            b'{"incarnation":"x","sequence":1,"joining":true,"capacity":NaN}',
            b'{"incarnation":"x","sequence":1,"joining":true,"capacity":0}',
            b'{"incarnation":"x","sequence":-1,"joining":true}',
            b'{"incarnation":"x","sequence":1,"joining":true,"shards":{"a":{"epoch":1,"load":-1}}}',
            b'{"incarnation":"x","sequence":1,"joining":true,"host":"a\\nb"}',
            b'{"incarnation":"x","sequence":1,"joining":true,"zone":"\\ud800"}',
            b'{"incarnation":"x","sequence":1,"joining":1}',
            b'{"incarnation":"x\\n","sequence":1,"joining":true}',
            b"[" * 5_000,
            b'{"keys":[1]}',
            b'{"keys":["a"],"keys":["b"]}',
            b'{"keys":["' + b"a" * 257 + b'"]}',
            b'{"reason":"a","reason":"b"}',
            b'{"to":"nobody","force":true}',
        ]
    ),
)

ROUTES_WITH_A_BODY = (
    ("PATCH", ""),
    ("PUT", ""),
    ("POST", "/shards"),
    ("POST", "/executors/e1/heartbeat"),
    ("POST", "/executors/e1/acks"),
    ("POST", "/executors/e1/evict"),
    ("POST", "/shards/0/pin"),
    ("POST", "/shards/0/move"),
    ("POST", "/hosts/h/cordon"),
    ("POST", "/balance/what-if"),
)
"""Each is a method and a path below that of the namespace."""
