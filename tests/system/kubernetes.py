"""A real Kubernetes control plane on loopback, whose pods run as local processes.

`test_kubernetes.py` uses it to run the deployment guide's commands, which put three coordinator
nodes in the Kubernetes namespace "shards". There is no kubelet. `start_pod` does its work: it gives
the process the files and variables that the pod's spec names.
"""

import base64
import json
import re
import secrets
import shutil
import sys
from typing import NamedTuple

from coordinator.provision import authority
from tests.ports import free_ports
from tests.system.doc_scripts import run_script

PODS = [f"shard-coordinator-{number}" for number in range(3)]


class PodPorts(NamedTuple):
    api: int
    raft: int


class Kubernetes:
    """Keeps its files in `folder`, and starts its programs with the manager `processes`."""

    def __init__(self, folder, processes):
        self.folder, self.processes = folder, processes
        self.ports = {pod: PodPorts(*free_ports(2)) for pod in PODS}

    async def start(self):
        """Start etcd, the API server and the controller manager, and write a kubeconfig."""
        folder, token = self.folder, secrets.token_hex()
        etcd_port, etcd_peer_port, port = free_ports(3)
        authority.create_ca(folder / "kube-ca.pem", "kubernetes")
        authority.issue(
            folder / "kube-ca.pem", folder / "kube.pem", ["127.0.0.1"], authority.SERVER, days=1
        )
        (folder / "users.csv").write_text(f"{token},admin,admin,system:masters\n")
        server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "kube-ca.pem"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (folder / "kubeconfig").write_text(json.dumps(config))
        etcd, etcd_peer = f"http://127.0.0.1:{etcd_port}", f"http://127.0.0.1:{etcd_peer_port}"
        await self._start_program(
            f"""etcd --data-dir={folder}/etcd --unsafe-no-fsync --listen-client-urls={etcd}
            --advertise-client-urls={etcd} --listen-peer-urls={etcd_peer}
            --initial-advertise-peer-urls={etcd_peer} --initial-cluster=default={etcd_peer}"""
        )
        await self._start_program(
            f"""kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={port}
            --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
            --tls-cert-file={folder}/kube.pem --tls-private-key-file={folder}/kube.key
            --token-auth-file={folder}/users.csv --authorization-mode=RBAC
            --service-account-issuer=test --service-account-key-file={folder}/kube.pem
            --service-account-signing-key-file={folder}/kube.key
            --service-cluster-ip-range=10.96.0.0/24"""
        )
        await self.run("until kubectl get --raw /readyz; do sleep 1; done")
        await self._start_program(
            f"""kube-controller-manager --kubeconfig={folder}/kubeconfig --secure-port=0
            --leader-elect=false
            --controllers=statefulset,deployment,replicaset,serviceaccount,pvc-protection"""
        )

    async def _start_program(self, command):
        program, *arguments = command.split()
        await self.processes.start(program, [shutil.which(program), *arguments])

    async def run(self, script, **environ):
        """Run a bash script whose `kubectl` uses this control plane, and return its output."""
        config = str(self.folder / "kubeconfig")
        return await run_script(
            script, self.folder, KUBECONFIG=config, HOME=str(self.folder), **environ
        )

    async def get_objects(self, kinds):
        """Return the objects of these comma-separated kinds, by kind and name."""
        items = json.loads(await self.run(f"kubectl -n shards get {kinds} -o json"))["items"]
        return {(item["kind"], item["metadata"]["name"]): item for item in items}

    async def start_pod(self, name):
        """Run the pod's container, with its volumes in a folder and its ports on loopback."""
        await self.run(f"until kubectl -n shards get pod {name}; do sleep 0.5; done")
        objects = await self.get_objects("pods,configmaps,secrets")
        pod, root = objects["Pod", name], self.folder / name
        (container,) = pod["spec"]["containers"]
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}

        def relocated(text):
            """Move the absolute paths in `text` below the pod's own folder."""
            return re.sub(r"/(etc|var/lib)/shard-coordinator", rf"{root}\g<0>", text)

        # Write the files of each mounted volume.
        for mount in container["volumeMounts"]:
            folder = root / mount["mountPath"].lstrip("/")
            folder.mkdir(parents=True, exist_ok=True)
            for file, text in volume_files(volumes[mount["name"]], objects).items():
                (folder / file).write_text(relocated(text))
                (folder / file).chmod(0o600)
        # Resolve the variables as a kubelet would: pod fields, and `$(NAME)` references.
        environ = {}
        for variable in container["env"]:
            if "valueFrom" in variable:
                field = variable["valueFrom"]["fieldRef"]["fieldPath"].removeprefix("metadata.")
                environ[variable["name"]] = pod["metadata"][field]
            else:
                value = re.sub(r"\$\((\w+)\)", lambda match: environ[match[1]], variable["value"])
                environ[variable["name"]] = self.with_local_port(relocated(value))
        # The pods share one machine, so each gets its own loopback ports.
        api, raft = self.ports[name]
        peers = ", ".join(f'{pod} = "127.0.0.1:{self.ports[pod].raft}"' for pod in PODS)
        environ["SHARD_COORDINATOR__API__BIND"] = f"127.0.0.1:{api}"
        environ["SHARD_COORDINATOR__NODE__RAFT_BIND"] = f"127.0.0.1:{raft}"
        environ["SHARD_COORDINATOR__NODE__PEERS"] = f"{{ {peers} }}"
        variables = [f"{key}={value}" for key, value in environ.items()]
        command = [sys.executable, "-m", "coordinator", *map(relocated, container["args"])]
        await self.processes.start(name, [shutil.which("env"), *variables, *command])

    async def report_ready(self, name, since):
        """Set the pod's status as a kubelet would, without running it."""
        condition = {"type": "Ready", "status": "True", "lastTransitionTime": since}
        status = json.dumps({"status": {"phase": "Running", "conditions": [condition]}})
        await self.run(f"until kubectl -n shards get pod {name}; do sleep 0.5; done")
        await self.run(f"kubectl -n shards patch pod {name} --subresource status -p '{status}'")

    def with_local_port(self, text):
        """Replace port 7070 in each pod's URL with the loopback port of that pod's API."""
        url = r"(https://(shard-coordinator-\d)\.[\w.-]+):7070"
        return re.sub(url, lambda match: f"{match[1]}:{self.ports[match[2]].api}", text)


def volume_files(volume, objects):
    """Return the text of each file that a ConfigMap or Secret volume provides, by name."""
    if "configMap" in volume:
        return objects["ConfigMap", volume["configMap"]["name"]]["data"]
    if "secret" in volume:
        data = objects["Secret", volume["secret"]["secretName"]]["data"]
        return {name: base64.b64decode(value).decode() for name, value in data.items()}
    return {}
