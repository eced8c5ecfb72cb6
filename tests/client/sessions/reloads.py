"""Makes running nodes reload a broken file, which they must report and ignore.

This is one kind of step in `session.py`, which tests a real cluster with a random sequence of
operator commands. Each node's settings, tokens and certificates are in `cluster/NAME` under the
working directory.
"""

import contextlib
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from coordinator.process import Reloader, StartOptions
from coordinator.runtime.systemd import Notifier
from tests.client.sessions.cluster import SessionCluster, load_node_settings
from tests.waiting import until


class BadFile(NamedTuple):
    """One way to break a file. `corrupt` turns its valid text into the broken text."""

    description: str
    name: str  # in each node's folder
    corrupt: Callable[[str], str]


def replacing(old, new):
    return lambda text: text.replace(old, new)


BAD_FILES = [
    BadFile("an empty tokens file", "tokens.toml", lambda _: ""),
    BadFile("a tokens file without tokens", "tokens.toml", lambda _: "[tokens]\n"),
    BadFile("a truncated tokens file", "tokens.toml", lambda text: text[:-20]),
    BadFile("tokens for no namespace", "tokens.toml", replacing('" }', '", namespaces = [] }')),
    BadFile("an empty certificate", "api.pem", lambda _: ""),
    BadFile("the wrong CA", "api-ca.pem", lambda _: Path("cluster/ca/ca.pem").read_text()),
    BadFile("empty settings", "node.toml", lambda _: ""),
    BadFile("a misspelt setting", "node.toml", replacing("tokens_file", "token_file")),
    BadFile("a misspelt path", "node.toml", replacing("tokens.toml", "token.toml")),
]


@contextlib.asynccontextmanager
async def reloaded_with(cluster: SessionCluster, bad_file: BadFile):
    """Give every node the bad file and reload. On exit, repair the file and reload again."""
    paths = [Path("cluster", node.settings.node.name, bad_file.name) for node in cluster.nodes]
    originals = {path: path.read_text() for path in paths}
    corrupted = {path: bad_file.corrupt(text) for path, text in originals.items()}
    await write_and_reload(cluster, corrupted, expects_refusal=True)
    yield
    await write_and_reload(cluster, originals, expects_refusal=False)


async def write_and_reload(cluster: SessionCluster, text_by_path, *, expects_refusal):
    """Assert that all nodes or none report a refusal, and that no shard starts or stops."""
    callbacks_before = len(cluster.callbacks.calls)
    for path, text in text_by_path.items():
        path.write_text(text)
    for node in cluster.nodes:
        # Do what SIGHUP does to a node's process, apart from reconfiguring this process's logs.
        load = partial(load_node_settings, node.settings.node.name)
        options = StartOptions(settings=node.settings, load=load)
        with patch("coordinator.process.set_up_logs"):
            # With an empty environment, the notifier sends nothing to systemd.
            await Reloader(node, options, Notifier({})).reload()

    async def is_reported():
        result = await cluster.shardctl("cluster check")
        # Status 1 is a warning, such as that of a refused reload.
        assert result.status < 2, f"a reload locked the operator out: {result.out}"
        refusing_nodes = set(re.findall(r"(n\d): reload[\w ]* refused", result.out))
        return len(refusing_nodes) == (len(cluster.nodes) if expects_refusal else 0)

    await until(is_reported)
    assert len(cluster.callbacks.calls) == callbacks_before
