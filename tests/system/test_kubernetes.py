"""Runs the section "In Kubernetes" of docs/deployment.md against a real control plane.

`block` extracts the section's commands. `init --kubernetes` writes manifests and credentials to the
folder `cluster`, which the commands apply. There is no kubelet, so each pod runs as a local process
with the files and variables that its spec names.
"""

import asyncio
import base64
import json
import re
import secrets
import shutil
import ssl
import sys

import pytest

from coordinator.provision import authority
from shard_coordinator import Operator, errors
from tests.dns import StubDns
from tests.ports import free_ports
from tests.rig.processes import Processes
from tests.system.test_deployment_guide import block, run_script
from tests.waiting import until

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl")
MISSING = [program for program in PROGRAMS if shutil.which(program) is None]
PODS = [f"shard-coordinator-{number}" for number in range(3)]
WAIT_S = 120

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        bool(MISSING),
        reason=f"needs {', '.join(MISSING)} (conda-forge: etcd, kubernetes-server and -client)",
    ),
]


class Kubernetes:
    """A control plane on loopback. There is no kubelet: `start_pod` does its work."""

    def __init__(self, folder, processes):
        self.folder, self.processes = folder, processes
        self.ports = {pod: free_ports(2) for pod in PODS}
        """Each pod's API port and Raft port."""

    async def start(self):
        """Start etcd, the API server and the controller manager, and write a kubeconfig."""
        folder, token = self.folder, secrets.token_hex()
        client, peer, port = free_ports(3)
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
        etcd, etcd_peer = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
        await self._start(
            f"""etcd --data-dir={folder}/etcd --unsafe-no-fsync --listen-client-urls={etcd}
            --advertise-client-urls={etcd} --listen-peer-urls={etcd_peer}
            --initial-advertise-peer-urls={etcd_peer} --initial-cluster=default={etcd_peer}"""
        )
        await self._start(
            f"""kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={port}
            --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
            --tls-cert-file={folder}/kube.pem --tls-private-key-file={folder}/kube.key
            --token-auth-file={folder}/users.csv --authorization-mode=RBAC
            --service-account-issuer=test --service-account-key-file={folder}/kube.pem
            --service-account-signing-key-file={folder}/kube.key
            --service-cluster-ip-range=10.96.0.0/24"""
        )
        await self.run("until kubectl get --raw /readyz; do sleep 1; done")
        await self._start(
            f"""kube-controller-manager --kubeconfig={folder}/kubeconfig --secure-port=0
            --leader-elect=false --controllers=statefulset,serviceaccount,pvc-protection"""
        )

    async def _start(self, command):
        program, *arguments = command.split()
        await self.processes.start(program, [shutil.which(program), *arguments])

    async def run(self, script, **environ):
        config = str(self.folder / "kubeconfig")
        return await run_script(
            script, self.folder, KUBECONFIG=config, HOME=str(self.folder), **environ
        )

    async def objects(self, kinds):
        """Return the objects of these comma-separated kinds, by kind and name."""
        items = json.loads(await self.run(f"kubectl -n shards get {kinds} -o json"))["items"]
        return {(item["kind"], item["metadata"]["name"]): item for item in items}

    async def start_pod(self, name):
        """Run the pod's container, with its volumes in a folder and its ports on loopback."""
        await self.run(f"until kubectl -n shards get pod {name}; do sleep 0.5; done")
        objects = await self.objects("pods,configmaps,secrets")
        pod, root = objects["Pod", name], self.folder / name
        (container,) = pod["spec"]["containers"]
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}

        def relocated(text):
            return re.sub(r"/(etc|var/lib)/shard-coordinator", rf"{root}\g<0>", text)

        # Write the files of each mounted volume.
        for mount in container["volumeMounts"]:
            folder = root / mount["mountPath"].lstrip("/")
            folder.mkdir(parents=True, exist_ok=True)
            for file, text in files_of(volumes[mount["name"]], objects).items():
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
        peers = ", ".join(f'{pod} = "127.0.0.1:{self.ports[pod][1]}"' for pod in PODS)
        environ["SHARD_COORDINATOR__API__BIND"] = f"127.0.0.1:{api}"
        environ["SHARD_COORDINATOR__NODE__RAFT_BIND"] = f"127.0.0.1:{raft}"
        environ["SHARD_COORDINATOR__NODE__PEERS"] = f"{{ {peers} }}"
        variables = [f"{key}={value}" for key, value in environ.items()]
        command = [sys.executable, "-m", "coordinator", *map(relocated, container["args"])]
        await self.processes.start(name, [shutil.which("env"), *variables, *command])

    def with_local_port(self, text):
        """Replace port 7070 in each pod's URL with the loopback port of that pod's API."""
        url = r"(https://(shard-coordinator-\d)\.[\w.-]+):7070"
        return re.sub(url, lambda match: f"{match[1]}:{self.ports[match[2]][0]}", text)


def files_of(volume, objects):
    """Return the text of each file that a ConfigMap or Secret volume provides, by name."""
    if "configMap" in volume:
        return objects["ConfigMap", volume["configMap"]["name"]]["data"]
    if "secret" in volume:
        data = objects["Secret", volume["secret"]["secretName"]]["data"]
        return {name: base64.b64decode(value).decode() for name, value in data.items()}
    return {}


async def status_of(operator):
    """Return the cluster's status, or None while the node is unavailable."""
    try:
        return await operator.cluster()
    except errors.Unavailable:
        return None


async def test_the_generated_manifests_run_a_cluster_that_recovers_from_two_lost_volumes(
    tmp_path, monkeypatch
):
    async with Processes(tmp_path) as processes:
        kube = Kubernetes(tmp_path, processes)
        await kube.start()
        # Install as documented, under the strictest pod security standard.
        label = "kubectl label namespace shards pod-security.kubernetes.io/enforce=restricted\n"
        steps = block("In Kubernetes", "init --kubernetes")
        await kube.run(steps.replace("kubectl apply", f"{label}kubectl apply"))
        for pod in PODS:
            await kube.start_pod(pod)

        # The guide's image is used, and no CA key or operator token is uploaded.
        objects = await kube.objects("configmaps,secrets,statefulsets")
        (container,) = pod_spec(objects)["containers"]
        assert container["image"] == "registry.example/shard-coordinator:0.3.0"
        uploaded = {file for item in objects.values() for file in item.get("data", ())}
        assert not uploaded & {"ca.key", "api-ca.key", "operator.token"}
        # Connect as a client would: with the published endpoints, CA and router token.
        client = objects["ConfigMap", "shard-coordinator-client"]["data"]
        urls = kube.with_local_port(client["SHARDCTL_ENDPOINTS"]).split(",")
        dns = StubDns(monkeypatch)
        dns.records = {url.split("/")[2].partition(":")[0]: "127.0.0.1" for url in urls}
        router = files_of({"secret": {"secretName": "shard-coordinator-router"}}, objects)
        tls = ssl.create_default_context(cadata=router["api-ca.pem"])
        tls.verify_flags |= ssl.VERIFY_X509_STRICT

        def operator_of(url):
            token_file = tmp_path / "cluster/clients/operator.token"
            return Operator([url], tls=tls, token_file=token_file, timeout_s=WAIT_S)

        # Every node serves the operator over TLS. The router's token may not administer.
        for url in urls:
            async with operator_of(url) as operator:
                await until(lambda operator=operator: status_of(operator), WAIT_S)
                await operator.create_namespace("jobs")
                status = await operator.cluster()
                assert ([node.api for node in status.nodes], status.config_faults) == (urls, [])
        async with Operator(urls, tls=tls, token=router["router.token"].strip()) as operator:
            with pytest.raises(errors.Forbidden):
                await operator.delete_namespace("jobs")

        # Lose two pods with their volumes, and recover from the first pod as documented.
        async with operator_of(urls[0]) as operator:
            await until(operator.namespaces, WAIT_S)
        for pod in PODS[1:]:
            await processes.kill(pod)
            await asyncio.to_thread(shutil.rmtree, tmp_path / pod)
        await kube.run(block("In Kubernetes", "delete pvc"))
        for pod, url in zip(PODS[1:], urls[1:], strict=True):
            await kube.start_pod(pod)
            async with operator_of(url) as operator:
                await until(lambda operator=operator: status_of(operator), WAIT_S)
        async with operator_of(urls[0]) as operator:
            former_id = (await operator.cluster()).cluster_id
        await kube.run(block("In Kubernetes", "force-new-cluster"), CLUSTER_ID=former_id)
        await processes.terminate(PODS[0])
        await kube.start_pod(PODS[0])
        for url in urls:
            async with operator_of(url) as operator:

                async def has_recovered(operator=operator):
                    status = await status_of(operator)
                    return status and status.leader and status.cluster_id not in {None, former_id}

                await until(has_recovered, WAIT_S)
                namespaces = await operator.namespaces()
                assert [view.namespace for view in namespaces] == ["jobs"]

        # Applying again removes --force-new-cluster. Renewed certificates leave the pod spec as it
        # was, so no pod restarts. Changed settings do change it.
        await kube.run("shard-coordinator cert renew && kubectl apply -k cluster")
        renewed = await kube.objects("secrets,statefulsets")
        key = ("StatefulSet", "shard-coordinator")
        assert renewed[key]["spec"]["updateStrategy"]["type"] == "RollingUpdate"
        assert pod_spec(renewed) == pod_spec(objects)
        key = ("Secret", "shard-coordinator-tls")
        assert renewed[key]["data"]["api.pem"] != objects[key]["data"]["api.pem"]
        await kube.run("""echo 'level = "debug"' >> cluster/node.toml; kubectl apply -k cluster""")
        assert pod_spec(await kube.objects("statefulsets")) != pod_spec(objects)


def pod_spec(objects):
    return objects["StatefulSet", "shard-coordinator"]["spec"]["template"]["spec"]
