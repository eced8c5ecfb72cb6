"""Compare the setting `node.peers` with the members that a journal stores.

The setting defines the members only for a new or forced cluster, and for a journal without a list.
Later it supplies addresses. An empty node takes the list from the admitted peers that reply to it.
One that lists only itself has no peer to ask, and founds a cluster. With a journal, it exits once a
majority of a cluster that counts it as a member has dialled it.
"""

from collections.abc import Collection, Mapping
from typing import Final

import orjson

from coordinator.consensus.base.membership import decode_membership
from coordinator.consensus.storage.disk import JournalRefused
from coordinator.consensus.storage.sqlite import owner_error, read_notes
from coordinator.consensus.transport.addresses import Addresses

REMOVED: Final = (
    "this node was removed from the cluster; to add it again, move storage.dir aside and run "
    "`shardctl cluster add-member`"
)


def check_peers(name: str, peers: Mapping[str, str], storage_dir: str | None) -> list[str]:
    """Return warnings about `peers`. Raises JournalRefused if the node would not start with them.

    This changes nothing, and works while the node runs.
    """
    if not storage_dir:
        return []
    try:
        notes = read_notes(storage_dir)
    except JournalRefused as error:
        return [f"node.peers was not compared with the members: {error}"]
    if notes and (error_text := owner_error(notes, name) or peers_error(name, peers, notes)):
        raise JournalRefused(f"{storage_dir}: {error_text}")
    return peers_warnings(name, peers, notes)


def was_admitted(notes: Mapping[str, str]) -> bool:
    """Return whether the journal belongs to a node that has left quarantine."""
    return "admitted" in notes and notes["admitted"] == notes.get("nonce")


def peers_error(name: str, peers: Collection[str], notes: Mapping[str, str]) -> str | None:
    """Return why the node must not start on a journal with these notes, or None."""
    if not was_admitted(notes):
        return None
    if "members" in notes:
        return None if name in decode_membership(notes["members"]).addresses else REMOVED
    # A journal of version 0.1.0 has no member list, so `peers` will define it. The journal names
    # only the members that it has met: at least a majority, and those from before a forced cluster.
    met = {name, *orjson.loads(notes.get("nonces", "{}"))}
    size = len(peers) if "forced" in notes else max(len(peers), len(met))
    if len(met.intersection(peers)) * 2 > size or notes.get("sole"):
        return None
    return (
        f"node.peers lists {', '.join(sorted(peers))}, but the members are "
        f"{', '.join(sorted(met))}: restore the setting for the first start after version 0.1.0, "
        "then use `shardctl cluster add-member` or `remove-member`"
    )


def peers_warnings(name: str, peers: Mapping[str, str], notes: Mapping[str, str]) -> list[str]:
    """Describe each difference between `peers` and the stored members."""
    if "members" not in notes:
        return []
    members = decode_membership(notes["members"]).addresses
    stored = Addresses(name, members, notes.get("moved"))
    return name_warnings(peers, members) + [
        f"node.peers.{member} is {peers[member]}, but {member} was last at "
        f"{stored.lookup(member)}; a new address needs the same edit on every node, or "
        "`shardctl cluster move-member`"
        for member in sorted(members.keys() & peers.keys())
        if peers[member] != stored.lookup(member)
    ]


def name_warnings(peers: Collection[str], members: Collection[str]) -> list[str]:
    """Describe the names that are in only one of `peers` and `members`."""
    warnings = []
    if missing := sorted({*members} - {*peers}):
        warnings.append(
            f"node.peers lacks members: {', '.join(missing)}; list them, because the node relies "
            "on the setting if it loses its journal, or run `shardctl cluster remove-member`"
        )
    if extra := sorted({*peers} - {*members}):
        warnings.append(
            f"node.peers lists nodes that are not members: {', '.join(extra)}; delete them, or "
            "run `shardctl cluster add-member`"
        )
    return warnings
