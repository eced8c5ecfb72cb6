"""`shard-coordinator init`: writes the settings, certificates and tokens of a new cluster."""

import argparse
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from coordinator.config.settings import DEFAULT_API_PORT
from coordinator.provision import kubernetes, machines
from coordinator.provision.authority import CERTIFICATE_DAYS, ProvisionError
from coordinator.provision.folder import staged
from coordinator.provision.hosts import Host, add_name_option, parse_hosts
from shard_coordinator._support.parsing.values import expand_home

_CONFIG_DIR: Final = Path("/etc/shard-coordinator")
_DATA_DIR: Final = Path("/var/lib/shard-coordinator/journal")


def _quote(path: Path) -> str:
    return shlex.quote(str(path))


def _machine_steps(out: Path, hosts: Mapping[str, Host], config_dir: Path) -> str:
    if config_dir == Path():
        start = "  (cd {} && shard-coordinator --config node.toml) &\n"
        return "Start the nodes:\n" + "".join(start.format(_quote(out / name)) for name in hosts)
    copies = "\n".join(f"  {out / name} to {host.name}" for name, host in hosts.items())
    return f"""Copy the files of each node into {config_dir} on its host:
{copies}
Start each node as the user who owns those files:
  shard-coordinator --config {_quote(config_dir / "node.toml")}
"""


def _kubernetes_steps(out: Path, namespace: str) -> str:
    return f"""Create the namespace if it does not exist, and start the nodes:
  kubectl create namespace {namespace}
  kubectl apply -k {_quote(out)}
Clients find the endpoints in the ConfigMap shard-coordinator-client, and their credentials in the
secret of their role: shard-coordinator-executor, shard-coordinator-router, or
shard-coordinator-worker, which covers both. From this machine:
  kubectl -n {namespace} port-forward service/shard-coordinator {DEFAULT_API_PORT} &
"""


def _client_steps(out: Path, endpoints: str) -> str:
    return f"""Then connect:
  export SHARDCTL_ENDPOINTS={shlex.quote(endpoints)}
  export SHARDCTL_CA_FILE={_quote(out / "clients" / "api-ca.pem")}
  export SHARDCTL_TOKEN_FILE={_quote(out / "clients" / "operator.token")}
  shardctl status
Give your workers {out / "clients" / "worker.token"} instead of the operator's token.
The certificates expire in {CERTIFICATE_DAYS} days. Keep this folder, off the nodes, to renew them:
  shard-coordinator cert renew --dir {_quote(out)}
"""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="shard-coordinator init",
        description="Write the settings, certificates and tokens of a new cluster. Needs openssl.",
    )
    parser.add_argument(
        "hosts",
        nargs="*",
        metavar="HOST[:PORT]",
        help=f"one, three or five hosts; the API uses PORT (default: {DEFAULT_API_PORT}), Raft the"
        " next",
    )
    parser.add_argument(
        "--kubernetes",
        metavar="NAMESPACE",
        help="instead of hosts: write three nodes for `kubectl apply -k`",
    )
    parser.add_argument("--image", help="the nodes' container image, for --kubernetes")
    add_name_option(parser)
    for flag, default, text in (
        ("--out", "cluster", "folder to create"),
        ("--config-dir", _CONFIG_DIR, "where each host will keep its files"),
        ("--data-dir", _DATA_DIR, "each host's journal"),
    ):
        parser.add_argument(
            flag, type=Path, default=default, metavar="DIR", help=f"{text} (default: {default})"
        )
    return parser


def _read_hosts(arguments: argparse.Namespace) -> dict[str, Host]:
    """Return the hosts, or none for Kubernetes. Raises ValueError for invalid options."""
    if arguments.kubernetes is None:
        if arguments.image is not None:
            raise ValueError("--image needs --kubernetes NAMESPACE")
        return parse_hosts(arguments.hosts)
    if arguments.hosts or (arguments.config_dir, arguments.data_dir) != (_CONFIG_DIR, _DATA_DIR):
        raise ValueError("--kubernetes takes no hosts, --config-dir or --data-dir")
    if not kubernetes.NAMESPACE.fullmatch(arguments.kubernetes):
        raise ValueError(
            f"{arguments.kubernetes!r} is not a Kubernetes namespace: use up to 63 lowercase "
            "letters, digits and hyphens"
        )
    if not kubernetes.IMAGE.fullmatch(arguments.image or "") or "://" in arguments.image:
        raise ValueError("--kubernetes needs --image, such as registry.example/coordinator:1")
    return {}


def main(argv: Sequence[str]) -> int:
    """Write all files or none, and return the exit status."""
    parser = _parser()
    arguments = parser.parse_intermixed_args(argv)
    try:
        hosts = _read_hosts(arguments)
    except ValueError as error:
        parser.error(str(error))
    out = Path(expand_home(arguments.out)).absolute()
    if os.path.lexists(out):
        parser.error(f"{out} exists and was not changed; choose a new folder with --out")
    try:
        with staged(out) as staging:
            if hosts:
                config_dir, data_dir = arguments.config_dir, arguments.data_dir
                machines.write_cluster(staging, hosts, arguments.name, config_dir, data_dir)
                steps = _machine_steps(out, hosts, config_dir)
                endpoints = ",".join(host.url for host in hosts.values())
            else:
                namespace = arguments.kubernetes
                kubernetes.write_cluster(staging, namespace, arguments.image, arguments.name)
                steps = _kubernetes_steps(out, namespace)
                endpoints = f"https://localhost:{DEFAULT_API_PORT}"
    except (OSError, ProvisionError) as error:
        sys.stderr.write(f"shard-coordinator: cannot create {out}: {error}\n")
        return 1
    sys.stdout.write(steps + _client_steps(out, endpoints))
    return 0
