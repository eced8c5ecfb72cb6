"""The folder of a cluster in Kubernetes, for `kubectl apply -k`."""

import re
import textwrap
from collections.abc import Sequence
from importlib import resources
from pathlib import Path
from typing import Final

from coordinator.config.settings import DEFAULT_API_PORT
from coordinator.provision.authority import CERTIFICATE_DAYS
from coordinator.provision.folder import (
    Certificate,
    current_names,
    write_certificate,
    write_shared_files,
)

NAMESPACE: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
IMAGE: Final = re.compile(r"[a-z0-9][A-Za-z0-9._:/@-]*[A-Za-z0-9_]")
PODS: Final = tuple(f"shard-coordinator-{number}" for number in range(3))
_MANIFEST: Final = "shard-coordinator.yaml"
_API_CERTIFICATE: Final = Path("tls/api.pem")


def is_cluster(folder: Path) -> bool:
    """Whether `write_cluster` wrote the folder."""
    return (folder / "kustomization.yaml").is_file()


def endpoints(namespace: str) -> str:
    """Return the pods' URLs. With these, a client does not wait for a Service to drop a pod."""
    domain = f"shard-coordinator-peers.{namespace}.svc"
    return ",".join(f"https://{pod}.{domain}:{DEFAULT_API_PORT}" for pod in PODS)


def write_cluster(folder: Path, namespace: str, image: str, names: Sequence[str]) -> None:
    """Write a new cluster into an empty folder. `names` are added to the API certificate."""
    (folder / "tokens.toml").write_text(write_shared_files(folder))
    # The manifest's first object is the ConfigMap, which kustomize generates here instead.
    manifest = resources.files("coordinator.provision").joinpath(_MANIFEST).read_text()
    config_map, _, objects = manifest.partition("\n---\n")
    settings = textwrap.dedent(config_map.partition("  node.toml: |\n")[2])
    (folder / "node.toml").write_text(f"{settings}\n")
    (folder / _MANIFEST).write_text(re.sub(r"(?m)^( +image:) .*$", rf'\1 "{image}"', objects))
    (folder / "kustomization.yaml").write_text(_kustomization(namespace))
    services = [
        f"{service}.{namespace}.{domain}"
        for service in ("*.shard-coordinator-peers", "shard-coordinator")
        for domain in ("svc", "svc.cluster.local")
    ]
    short = ["shard-coordinator", f"shard-coordinator.{namespace}"]
    forwarded = ["localhost", "127.0.0.1"]  # for `kubectl port-forward`
    for certificate in certificates_of(folder, PODS, [*services, *short, *forwarded, *names]):
        write_certificate(folder, folder, certificate, CERTIFICATE_DAYS)


def certificates_of(folder: Path, pods: Sequence[str], names: Sequence[str]) -> list[Certificate]:
    """Return the pods' Raft certificates and the shared API certificate, which gains `names`."""
    return [
        *(Certificate(Path("tls", f"{pod}.pem"), [pod], is_api=False) for pod in pods),
        Certificate(
            _API_CERTIFICATE, [*current_names(folder, _API_CERTIFICATE), *names], is_api=True
        ),
    ]


def _kustomization(namespace: str) -> str:
    pairs = "".join(f"      - tls/{stem}.pem\n      - tls/{stem}.key\n" for stem in (*PODS, "api"))
    clients = "".join(
        f"""  - name: shard-coordinator-{role}
    files: [clients/{role}.token, clients/api-ca.pem]
    options: {{ disableNameSuffixHash: true }}
"""
        for role in ("executor", "router", "worker", "metrics")
    )
    return f"""# Apply with `kubectl apply -k`. This folder holds secrets.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: "{namespace}"
resources: [{_MANIFEST}]

configMapGenerator:
  # Its name ends in a hash of the content, so a change restarts the pods one at a time.
  - name: shard-coordinator
    files: [node.toml]
  - name: shard-coordinator-client
    literals:
      - SHARDCTL_ENDPOINTS={endpoints(namespace)}
    options: {{ disableNameSuffixHash: true }}

# These keep their names, because nodes and clients reload them without a restart.
secretGenerator:
  - name: shard-coordinator-tls
    files:
      - tls/ca.pem
      - tls/api-ca.pem
{pairs}    options: {{ disableNameSuffixHash: true }}
  - name: shard-coordinator-tokens
    files: [tokens.toml]
    options: {{ disableNameSuffixHash: true }}
{clients}"""
