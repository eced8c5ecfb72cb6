"""`shard-coordinator cert`: renews and issues certificates in the folder that `init` wrote.

It never creates or replaces a CA, and changes no file unless every certificate could be issued.
"""

import argparse
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from coordinator.config.settings import DEFAULT_API_PORT, NODE_NAME
from coordinator.provision import kubernetes, machines
from coordinator.provision.authority import CA_DAYS, CERTIFICATE_DAYS, ProvisionError
from coordinator.provision.folder import staged, write_certificate
from coordinator.provision.hosts import add_name_option, parse_host
from shard_coordinator._support.parsing.values import expand_home

_RESERVED: Final = frozenset({"api", "api-ca", "ca", "clients"})
"""Names of other files and subfolders in the cluster's folder."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="shard-coordinator cert",
        description="Renew or issue certificates in the folder that init wrote. Needs openssl.",
    )
    verbs = parser.add_subparsers(dest="verb", required=True)
    renew = verbs.add_parser("renew", help="replace certificates and keys, keeping their names")
    renew.add_argument("nodes", nargs="*", metavar="NODE", help="default: all nodes")
    issue = verbs.add_parser("issue", help="write the files of a node on a new host")
    issue.add_argument("node", metavar="NODE", help="the node's name")
    issue.add_argument(
        "host",
        metavar="HOST[:PORT]",
        help=f"the API uses PORT (default: {DEFAULT_API_PORT}), Raft the next",
    )
    issue.add_argument("--new", action="store_true", help="add a node instead of replacing one")
    for verb in (renew, issue):
        add_name_option(verb)
        verb.add_argument(
            "--days",
            type=int,
            default=CERTIFICATE_DAYS,
            metavar="N",
            help=f"days until the certificates expire (default: {CERTIFICATE_DAYS})",
        )
        verb.add_argument(
            "--dir", default="cluster", help="the folder that init wrote (default: cluster)"
        )
    return parser


def _renew(folder: Path, known: Sequence[str], arguments: argparse.Namespace) -> str:
    nodes = list(dict.fromkeys(arguments.nodes or known))
    if unknown := [node for node in nodes if node not in known]:
        raise ValueError(f"{folder} has no node {unknown[0]!r}, only {', '.join(known)}")
    if kubernetes.is_cluster(folder):
        certificates = kubernetes.certificates_of(folder, nodes, arguments.name)
        step = f"Apply them:\n  kubectl apply -k {shlex.quote(str(folder))}\n"
    else:
        certificates = [
            one for node in nodes for one in machines.certificates_of(folder, node, arguments.name)
        ]
        step = "Copy each node's *.key and *.pem files to its host.\n"
    with staged(folder) as staging:
        for certificate in certificates:
            write_certificate(folder, staging, certificate, arguments.days)
    lines = "".join(
        f"  {folder / one.path}: {', '.join(dict.fromkeys(one.names))}\n" for one in certificates
    )
    return f"Renewed for {arguments.days} days:\n{lines}{step}Running nodes need no restart.\n"


def _issue(folder: Path, known: Sequence[str], arguments: argparse.Namespace) -> str:
    node, host = arguments.node, parse_host(arguments.host)
    if kubernetes.is_cluster(folder):
        raise ValueError("a replaced pod keeps its name and certificates; use `cert renew`")
    if node not in known:
        if not arguments.new:
            raise ValueError(f"{folder} has no node {node!r}, only {', '.join(known)}; add --new")
        if not NODE_NAME.fullmatch(node) or node.lower() in _RESERVED | {*map(str.lower, known)}:
            raise ValueError(f"{node!r} cannot be a node's name; choose one such as n4")
    elif arguments.new and machines.api_url_of(folder, node) != host.url:
        raise ValueError(f"{node} exists on another host; omit --new to replace it")
    with staged(folder) as staging:
        names = [*machines.place_node(folder, staging, node, host), *arguments.name]
        for certificate in machines.certificates_of(staging, node, names):
            write_certificate(folder, staging, certificate, arguments.days)
    verb = "add-member" if arguments.new else "move-member"
    return f"""Wrote {folder / node}, and updated node.peers in the other nodes' folders.
{"Register the node" if arguments.new else "Stop the old node, and register the new address"}:
  {shlex.join(["shardctl", "cluster", verb, node, "--raft", host.raft, "--api", host.url])}
Make sure that its tokens.toml is current, copy its files to {host.name}, and start it.
Then copy each other node's node.toml to its host, and reload it. They need no restart.
"""


def main(argv: Sequence[str]) -> int:
    """Return the exit status: 0 on success, 1 if writing failed. Invalid usage exits with 2."""
    parser = _parser()
    arguments = parser.parse_args(argv)
    if not 1 <= arguments.days <= CA_DAYS:
        parser.error(f"--days must be 1 to {CA_DAYS}")
    folder = Path(expand_home(arguments.dir))
    try:
        known = kubernetes.PODS if kubernetes.is_cluster(folder) else machines.nodes_in(folder)
        if not known:
            parser.error(f"{folder} is not a folder that init wrote; name it with --dir")
        report = (_renew if arguments.verb == "renew" else _issue)(folder, known, arguments)
    except ValueError as error:
        parser.error(str(error))
    except (OSError, ProvisionError) as error:
        sys.stderr.write(f"shard-coordinator: {error}\n")
        return 1
    sys.stdout.write(report)
    return 0
