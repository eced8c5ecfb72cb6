"""Schemas for the coordinator cluster and its nodes."""

from typing import Annotated

from msgspec import Meta, Struct

from shard_coordinator import views

NodeName = Annotated[str, Meta(min_length=1, max_length=63)]


class TransferRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for transferring leadership."""

    to: NodeName | None = None  #: The new leader, by default the most up-to-date follower.


class MemberRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The addresses of a new or moved member."""

    node: NodeName  #: Node name.
    raft: Annotated[str, Meta(min_length=1, max_length=261)] | None = None
    """Raft address as `host:port`. Required for a new member."""
    api: Annotated[str, Meta(min_length=1, max_length=512)]  #: API URL.


class ClusterResponse(views.ClusterView, frozen=True, kw_only=True):
    """The cluster, as seen by the responding node."""

    digest: str | None  #: State hash, if requested. Equal on nodes with the same `applied_index`.
