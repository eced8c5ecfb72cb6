"""Encode, decode and check the hello that each side sends first on a link.

Only a certificate authenticates the name in a hello, which is why plaintext ports are limited to
loopback. Unknown fields are ignored so that later versions can add some.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from coordinator.consensus.base.codec import Malformed, pack, unpack
from coordinator.consensus.transport.addresses import (
    MemberList,
    Moved,
    decode_members,
    decode_moved,
)

MAGIC: Final = "shard-coordinator-raft"
FORMAT: Final = 1
"""Wire protocol version, which must match between peers. Entry formats are versioned separately."""
MESSAGES: Final = 3
"""The newest set of message types and fields that this version reads. A node closes a link on a
message that it does not know, so senders check the peer's number first."""
TEXT_MAX: Final = 512
FORMAT_MAX: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message on a link, which identifies the sender."""

    name: str
    to: str
    """The intended recipient, to detect a wrong address."""
    cluster_id: str | None
    """The sender's cluster id. None if it is not known yet; then only the name is checked."""
    api_url: str
    address: str = ""
    """The sender's Raft address, which distinguishes two processes with the same name."""
    moved: Moved = field(default_factory=dict)
    """The member moves that the sender knows."""
    formats: tuple[int, int] = (1, 1)
    """Oldest and newest entry format that the sender reads."""
    messages: int = MESSAGES
    """The newest message set that the sender reads."""
    members: MemberList | None = None
    """The sender's member list. None if membership has never changed."""
    is_restarting: bool = False
    """Whether the sender cannot yet rule out that its state is from an old copy of a journal."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why a hello was rejected."""

    reason: str
    is_foreign: bool = False
    """The two nodes belong to different clusters."""
    members: str | None = None
    """For a node that was removed, the committed member list."""


def encode_hello(hello: Hello) -> bytes:
    """Encode a hello as a frame body."""
    return pack(
        {
            "magic": MAGIC,
            "format": FORMAT,
            "name": hello.name,
            "to": hello.to,
            "cluster_id": hello.cluster_id,
            "api_url": hello.api_url,
            "address": hello.address,
            "moved": dict(hello.moved),
            "formats": hello.formats,
            "messages": hello.messages,
            "members": hello.members,
            "restarting": hello.is_restarting,
        }
    )


def encode_rejection(rejection: Rejection) -> bytes:
    """Encode a rejection as a frame body. It is sent only to peers that use this protocol."""
    body = {"refused": rejection.reason, "foreign": rejection.is_foreign}
    return pack({"magic": MAGIC, "format": FORMAT, "members": rejection.members, **body})


def decode_hello(data: bytes | memoryview) -> Hello | Rejection:
    """Decode the first frame of a link. Raises Malformed if it is not this protocol."""
    body: Any = unpack(data)
    if type(body) is not dict or body.get("magic") != MAGIC:
        raise Malformed("not a hello")
    if "refused" in body:
        listed = body["members"] if type(body.get("members")) is str else None
        return Rejection(str(body["refused"])[:TEXT_MAX], body.get("foreign") is True, listed)
    if body.get("format") != FORMAT:
        return Rejection(
            f"format {body.get('format')!r} is not supported; expected {FORMAT}"[:TEXT_MAX]
        )
    fields = (body.get("name"), body.get("to"), body.get("api_url"), body.get("address"))
    cluster_id = body.get("cluster_id")
    if not all(type(field) is str and len(field) <= TEXT_MAX for field in fields):
        raise Malformed("hello has missing or invalid fields")
    if not all(str(field).isprintable() for field in fields):  # they go into headers and logs
        raise Malformed("hello contains control characters")
    if cluster_id is not None and (type(cluster_id) is not str or len(cluster_id) > TEXT_MAX):
        raise Malformed("cluster id must be a short string")
    name, to, api_url, address = map(str, fields)
    moved = decode_moved(body.get("moved"))
    messages = body.get("messages", 1)
    if type(messages) is not int:
        raise Malformed("messages must be an integer")
    members = None if body.get("members") is None else decode_members(body["members"])
    formats = _decode_formats(body)
    return Hello(
        name,
        to,
        cluster_id,
        api_url,
        address,
        moved,
        formats,
        messages,
        members,
        is_restarting=body.get("restarting") is True,
    )


def _decode_formats(body: Mapping[str, Any]) -> tuple[int, int]:
    formats = body.get("formats")
    if type(formats) is not tuple or tuple(map(type, formats)) != (int, int):
        raise Malformed("formats must be two integers")
    oldest, newest = formats
    if not 0 < oldest <= newest <= FORMAT_MAX:
        raise Malformed("formats must be a valid range, oldest first")
    return oldest, newest


def check_hello(
    hello: Hello, *, own_name: str, members: Mapping[str, str], cluster_id: str | None
) -> Rejection | None:
    """Reject a hello with the wrong recipient, sender or cluster."""
    if hello.to != own_name:
        return Rejection(f"this is {own_name}, not {hello.to}")
    if hello.name == own_name or hello.name not in members:
        return Rejection(
            f"{hello.name} is not a configured peer of {own_name}; a new or removed node needs "
            "`shardctl cluster add-member`"
        )
    if None not in (hello.cluster_id, cluster_id) and hello.cluster_id != cluster_id:
        return Rejection(
            f"{hello.name} belongs to cluster {hello.cluster_id}, but {own_name} to {cluster_id}; "
            "restart the node whose state should be discarded, without its journal, to make it "
            "join the other cluster",
            is_foreign=True,
        )
    return None


def check_formats(hello: Hello, in_force: int) -> Rejection | None:
    """Reject a peer that cannot read the entry format in use."""
    oldest, newest = hello.formats
    if oldest <= in_force <= newest or not in_force:
        return None
    return Rejection(
        f"{hello.name} reads formats {oldest} to {newest}, and this cluster uses {in_force}: "
        f"{hello.name} needs {'an older' if oldest > in_force else 'a newer'} version"
    )
