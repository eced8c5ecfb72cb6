"""Changes the certificate, key and token files of one node, and runs that node.

Each test works in a folder written by `shard-coordinator init`: `n1/` has the node's files, `good/`
an intact copy, `clients/` the clients' tokens, and `other/` the files of an unrelated cluster.
`api.*` and `api-ca.pem` secure the HTTP API, and `n1.*` and `ca.pem` the Raft port.

`ca/` has the certificate authorities that issue them. The tests of this folder use these helpers to
break a file and see how the node and `shardctl cluster check` report it.
"""

import asyncio
import contextlib
import shutil
from pathlib import Path

from coordinator.api.app import APP_CONTEXT
from coordinator.api.auth.permissions import Caller, Role
from coordinator.config.settings import load_settings
from coordinator.provision import authority
from tests.api.nodes import running_nodes
from tests.client.cli_run import run_shardctl
from tests.waiting import until

NODE = Path("n1")
CONFIG = NODE / "node.toml"


def replace_in_file(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def read_text(*parts):
    return Path(*parts).read_text()


def write_node_file(name, text):
    (NODE / name).write_text(text)


def copy_from_other_cluster(*names):
    for name in names:
        shutil.copy(f"other/{name}", NODE)


def reissue_api_certificate(host, *, days, usage=authority.SERVER):
    """With negative `days`, the certificate has expired."""
    authority.issue(Path("ca/api-ca.pem"), NODE / "api.pem", [host], usage, days)


def reissue_raft_certificate(node_name, *, days):
    authority.issue(Path("ca/ca.pem"), NODE / "n1.pem", [node_name], authority.PEER, days)


def add_to_every_token(field):
    """Append a TOML field, such as `namespaces = []`, to each token's inline table."""
    replace_in_file(NODE / "tokens.toml", '" }', f'", {field} }}')


def restore_good_files():
    shutil.copytree("good", NODE, dirs_exist_ok=True)


def read_settings():
    return load_settings(CONFIG, {})


async def run_cluster_check(node):
    access = ("--ca-file", "clients/api-ca.pem", "--token-file", "clients/operator.token")
    arguments = ("--endpoints", node.settings.api_url, *access, "cluster", "check")
    return await asyncio.to_thread(run_shardctl, *arguments)


@contextlib.asynccontextmanager
async def running_leader():
    async with running_nodes(read_settings()) as (node,):
        await until(lambda: node.leader.is_leading)
        yield node


def reported_faults(node):
    """Return the problems with its files that a node reports to `cluster check`, as one text."""
    revoked = node.app[APP_CONTEXT].access.faults_for(Caller("", Role.OPERATOR))
    return "; ".join(node.store.stats.config_faults() + revoked)
