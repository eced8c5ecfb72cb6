"""Runs the cluster that `shard-coordinator init` writes: TLS, tokens, host names and journals."""

from pathlib import Path
from typing import Final

from coordinator.demo.ports import free_ports
from coordinator.provision.hosts import Host
from coordinator.provision.machines import write_cluster
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes

# `init` gives every node the same folders, so these are replaced for each.
_CONFIG_DIR: Final = "/config-of-the-node"
_DATA_DIR: Final = "/data-of-the-node"


class DeployedNodes(Nodes):
    """Three nodes at `localhost`. Requests through this object carry the operator's token."""

    def __init__(self, folder: Path, processes: Processes) -> None:
        super().__init__(folder, processes, has_journal=True)
        hosts = {name: Host("localhost", _first_of_two_free_ports()) for name in self.names}
        self.api_urls = {name: host.url for name, host in hosts.items()}
        self.raft_addresses = {name: host.raft for name, host in hosts.items()}
        self._files = folder / "cluster"
        self._files.mkdir()
        write_cluster(self._files, hosts, [], Path(_CONFIG_DIR), Path(_DATA_DIR))
        for secret in [*self._files.rglob("*token*"), *self._files.rglob("*.key")]:
            secret.chmod(0o600)
        self.token = Path(self.token_file("operator")).read_text().strip()

    @property
    def ca_file(self) -> str:
        """The CA file for the API's certificates."""
        return str(self._files / "clients" / "api-ca.pem")

    def token_file(self, role: str) -> str:
        """Return the path of a role's token."""
        return str(self._files / "clients" / f"{role}.token")

    def write_config(self, name: str) -> Path:
        """Put the node's own folders into its settings file, and return the file's path."""
        path = self._files / name / "node.toml"
        text = path.read_text().replace(_CONFIG_DIR, str(path.parent))
        path.write_text(text.replace(_DATA_DIR, str(self.journal_dir(name))))
        return path


def _first_of_two_free_ports() -> int:
    while True:
        first, second = free_ports(2)
        if second == first + 1:
            return first
