"""The folder of a cluster on machines: one subfolder with all the files of each node."""

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import tomlkit

from coordinator.config.settings import Settings, SettingsError, load_settings
from coordinator.provision.authority import CERTIFICATE_DAYS, ProvisionError
from coordinator.provision.folder import (
    Certificate,
    current_names,
    write_certificate,
    write_shared_files,
)
from coordinator.provision.hosts import Host


def write_cluster(
    folder: Path, hosts: Mapping[str, Host], names: Sequence[str], config_dir: Path, data_dir: Path
) -> None:
    """Write a new cluster into an empty folder. `names` are added to each API certificate."""
    tokens = write_shared_files(folder)
    for node in hosts:
        (folder / node).mkdir()
        (folder / node / "tokens.toml").write_text(tokens)
        text = _settings(node, hosts, config_dir, data_dir)
        (folder / node / "node.toml").write_text(text, encoding="utf-8")
        for certificate in certificates_of(folder, node, names):
            write_certificate(folder, folder, certificate, CERTIFICATE_DAYS)


def nodes_in(folder: Path) -> list[str]:
    """Return the names of the nodes that have a subfolder."""
    return sorted(path.parent.name for path in folder.glob("*/node.toml"))


def api_url_of(folder: Path, node: str) -> str:
    """Return the URL in a node's settings."""
    return _load(folder, node).api_url


def certificates_of(folder: Path, node: str, names: Sequence[str]) -> list[Certificate]:
    """Return a node's certificates. The API's keeps its names, and gains `names`."""
    settings = _load(folder, node)
    api = Path(node, "api.pem")
    return [
        Certificate(
            Path(node, f"{node}.pem"), [settings.security.peer_names.get(node, node)], is_api=False
        ),
        Certificate(api, [_api_host(settings), *current_names(folder, api), *names], is_api=True),
    ]


def place_node(folder: Path, staging: Path, node: str, host: Host) -> list[str]:
    """Stage the settings of a new or moved node, and its address in the others' `node.peers`.

    A new node gets the other settings and the tokens of the first node. Returns the further names
    of the API certificate that it replaces or was copied from.
    """
    nodes = nodes_in(folder)
    source = node if node in nodes else nodes[0]
    settings = _load(folder, source)
    peers = {**settings.node.peers, node: host.raft}
    neighbours = {f"{host.name}:{host.port + step}" for step in (0, 1, 2)}
    for other, address in peers.items():
        if other != node and address in neighbours:
            raise ProvisionError(f"{other} uses {address}; choose another host or port")
    own: dict[str, object] = {
        "node.name": node,
        f"node.peers.{node}": host.raft,
        "node.raft_bind": f"{host.bind}:{host.port + 1}",
        "api.bind": f"{host.bind}:{host.port}",
        "api.advertised_url": host.url,
        "security.peer_certificate": _beside(settings.security.peer_certificate, f"{node}.pem"),
        "security.peer_key": _beside(settings.security.peer_key, f"{node}.key"),
    }
    _write_edited(folder / source / "node.toml", staging / node / "node.toml", own)
    if source != node:
        for name in ("tokens.toml", "ca.pem", "api-ca.pem"):
            shutil.copy(folder / source / name, staging / node)
    for other in set(nodes) - {node}:
        _load(folder, other)  # raises if the file is invalid
        listed = {f"node.peers.{node}": host.raft}
        _write_edited(folder / other / "node.toml", staging / other / "node.toml", listed)
    names = current_names(folder, Path(source, "api.pem"))
    return [name for name in names if name != _api_host(settings)]


def _load(folder: Path, node: str) -> Settings:
    path = folder / node / "node.toml"
    try:
        settings = load_settings(path, {})
    except SettingsError as error:
        raise ProvisionError(f"{path}: {'; '.join(error.errors)}") from None
    if settings.node.name != node:
        raise ProvisionError(f"{path} is for {settings.node.name}; move that folder away")
    return settings


def _api_host(settings: Settings) -> str:
    return (urlsplit(settings.api_url).hostname or "").rstrip(".")


def _beside(path: str, name: str) -> str:
    return str(Path(path).parent / name)


def _write_edited(source: Path, target: Path, values: Mapping[str, object]) -> None:
    """Copy a settings file with some values replaced, keeping the operator's other edits."""
    document = tomlkit.parse(source.read_text(encoding="utf-8-sig"))
    for path, value in values.items():
        *sections, key = path.split(".", 2)  # a node's name may have dots
        table: Any = document
        for section in sections:
            table = table.setdefault(section, {})
        if table.get(key) != value:
            table[key] = value
    target.parent.mkdir(exist_ok=True)
    target.write_text(document.as_string(), encoding="utf-8")


def _settings(name: str, hosts: Mapping[str, Host], config_dir: Path, data_dir: Path) -> str:
    host = hosts[name]
    peers = tomlkit.inline_table()
    peers.update({peer: other.raft for peer, other in hosts.items()})
    files = {
        "peer_ca": "ca.pem",
        "peer_certificate": f"{name}.pem",
        "peer_key": f"{name}.key",
        "api_ca": "api-ca.pem",
        "api_certificate": "api.pem",
        "api_key": "api.key",
        "tokens_file": "tokens.toml",
    }
    return tomlkit.dumps(
        {
            "node": {
                "name": name,
                "peers": peers,
                "raft_bind": f"{host.bind}:{host.port + 1}",
            },
            "api": {"bind": f"{host.bind}:{host.port}", "advertised_url": host.url},
            "storage": {"dir": str(data_dir)},
            "security": {key: str(config_dir / file) for key, file in files.items()},
        }
    )
