"""Runs the section "In Kubernetes" of docs/deployment.md against a real control plane.

`init --kubernetes` writes manifests and credentials to the folder `cluster`, which the section's
commands apply. There is no kubelet, so `kube.start_pod` runs a pod as a local process with the
files and variables that its spec names. `kube.get_objects` maps (kind, name) to each object.
"""

import asyncio
import re
import shutil
import ssl
from functools import partial
from urllib.parse import urlsplit

import pytest

from shard_coordinator import Operator, errors
from tests.dns import StubDns
from tests.rig.processes import Processes
from tests.system.doc_scripts import DOCS, documented_script
from tests.system.kubernetes import PODS, Kubernetes, volume_files
from tests.waiting import until

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl")
MISSING = [program for program in PROGRAMS if shutil.which(program) is None]
WAIT_S = 120
# A pod that is ready since then has passed `minReadySeconds`, or will not pass it during a test.
LONG_AGO, NOT_YET = "2020-01-01T00:00:00Z", "2100-01-01T00:00:00Z"

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        bool(MISSING),
        reason=f"needs {', '.join(MISSING)} (conda-forge: etcd, kubernetes-server and -client)",
    ),
]


async def status_of(operator):
    """Return the cluster's status, or None while the node is unavailable."""
    try:
        return await operator.cluster()
    except errors.Unavailable:
        return None


def guide_script(containing):
    return documented_script("deployment.md", "In Kubernetes", containing=containing)


def new_operator(kube: Kubernetes, url, tls):
    token_file = kube.folder / "cluster/clients/operator.token"
    return Operator([url], tls=tls, token_file=token_file, timeout_s=WAIT_S)


async def test_the_generated_manifests_run_a_cluster_that_recovers_from_two_lost_volumes(
    tmp_path, monkeypatch, processes: Processes
):
    kube = Kubernetes(tmp_path, processes)
    await kube.start()
    # Install as documented, under the strictest pod security standard.
    label = "kubectl label namespace shards pod-security.kubernetes.io/enforce=restricted\n"
    steps = guide_script("init --kubernetes")
    await kube.run(steps.replace("kubectl apply", f"{label}kubectl apply"))
    for pod in PODS:
        await kube.start_pod(pod)

    # The guide's image is used, and no CA key or operator token is uploaded.
    installed = await kube.get_objects("configmaps,secrets,statefulsets")
    (container,) = pod_spec(installed)["containers"]
    assert container["image"] == "registry.example/shard-coordinator:0.22.0"
    uploaded = {file for item in installed.values() for file in item.get("data", ())}
    assert not uploaded & {"ca.key", "api-ca.key", "operator.token"}

    # Connect as a client would: with the published endpoints, CA and router token.
    client_settings = installed["ConfigMap", "shard-coordinator-client"]["data"]
    urls = kube.with_local_port(client_settings["SHARDCTL_ENDPOINTS"]).split(",")
    StubDns(monkeypatch).records = {urlsplit(url).hostname: "127.0.0.1" for url in urls}
    router_files = volume_files({"secret": {"secretName": "shard-coordinator-router"}}, installed)
    tls = ssl.create_default_context(cadata=router_files["api-ca.pem"])
    tls.verify_flags |= ssl.VERIFY_X509_STRICT

    await check_every_node_serves_the_operator(kube, urls, tls)
    async with Operator(urls, tls=tls, token=router_files["router.token"].strip()) as as_router:
        with pytest.raises(errors.Forbidden):
            await as_router.delete_namespace("jobs")
    await check_the_web_service_is_admitted(kube)
    await check_the_workers_are_admitted(kube)
    await check_recovery_from_the_first_pod(kube, urls, tls)
    await check_only_changed_settings_restart_pods(kube, installed)


async def check_every_node_serves_the_operator(kube: Kubernetes, urls, tls):
    for url in urls:
        async with new_operator(kube, url, tls) as operator:
            await until(partial(status_of, operator), WAIT_S)
            await operator.create_namespace("jobs")
            status = await operator.cluster()
            assert [node.api for node in status.nodes] == urls
            assert status.config_faults == []


async def check_the_web_service_is_admitted(kube: Kubernetes):
    """The Deployment of web-deployment.md gets its pods, and all that they refer to exists."""
    steps = documented_script("web/web-deployment.md", "In Kubernetes", containing="apply")
    await kube.run(f"cd {DOCS.parent}\n{steps}", DATABASE_URL="postgresql://db.example/counts")
    condition = "--for=jsonpath={.status.replicas}=3 --timeout=100s"
    await kube.run(f"kubectl -n shards wait deployment/counts {condition}")
    objects = await kube.get_objects("pods,configmaps,secrets")
    spec = next(
        item["spec"] for (kind, name), item in objects.items() if kind == "Pod" and name not in PODS
    )
    (container,) = spec["containers"]
    assert container["readinessProbe"]["httpGet"]["path"] == "/ready"

    inherited = set()
    for source in container["envFrom"]:
        ((kind, reference),) = source.items()
        kind = {"configMapRef": "ConfigMap", "secretRef": "Secret"}[kind]
        inherited |= objects[kind, reference["name"]]["data"].keys()
    assert inherited == {"SHARDCTL_ENDPOINTS", "DATABASE_URL"}

    mount, volume = container["volumeMounts"][0], spec["volumes"][0]
    files = []
    for source in volume["projected"]["sources"]:
        data = objects["Secret", source["secret"]["name"]]["data"]
        items = source["secret"].get("items") or [{"key": key, "path": key} for key in data]
        files += [f"{mount['mountPath']}/{item['path']}" for item in items if item["key"] in data]
    needed = [one["value"] for one in container["env"] if one["name"].endswith("_FILE")]
    assert sorted(files) == sorted(needed)


async def check_the_workers_are_admitted(kube: Kubernetes):
    """The Deployment of worker-deployment.md gets its pods, and their credentials exist."""
    steps = documented_script("workers/worker-deployment.md", "Run the workers", containing="apply")
    await kube.run(f"cd {DOCS.parent}\n{steps.splitlines()[0]}")
    condition = "--for=jsonpath={.status.replicas}=3 --timeout=100s"
    await kube.run(f"kubectl -n shards wait deployment/tenants {condition}")
    objects = await kube.get_objects("deployments,secrets")
    spec = objects["Deployment", "tenants"]["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    folder = container["volumeMounts"][0]["mountPath"]
    files = {f"{folder}/{name}" for name in volume_files(spec["volumes"][0], objects)}
    assert files == {one["value"] for one in container["env"] if one["name"].endswith("_FILE")}


async def check_recovery_from_the_first_pod(kube: Kubernetes, urls, tls):
    """Lose the other two pods with their volumes, and recover as documented."""
    async with new_operator(kube, urls[0], tls) as operator:
        await until(operator.namespaces, WAIT_S)
    # The guide first replaces the lost pods with empty ones, which run but cannot become ready.
    for pod in PODS[1:]:
        await kube.processes.kill(pod)
        await asyncio.to_thread(shutil.rmtree, kube.folder / pod)
    await kube.run(guide_script("delete pvc"))
    for pod, url in zip(PODS[1:], urls[1:], strict=True):
        await kube.start_pod(pod)
        async with new_operator(kube, url, tls) as operator:
            await until(partial(status_of, operator), WAIT_S)

    # It then restarts the first pod with --force-new-cluster.
    async with new_operator(kube, urls[0], tls) as operator:
        former_id = (await operator.cluster()).cluster_id
    await kube.run(guide_script("force-new-cluster"), CLUSTER_ID=former_id)
    await kube.processes.terminate(PODS[0])
    await kube.start_pod(PODS[0])

    async def has_recovered(operator):
        status = await status_of(operator)
        return status and status.leader and status.cluster_id not in {None, former_id}

    # Every node joins the new cluster and has the data of the old one.
    for url in urls:
        async with new_operator(kube, url, tls) as operator:
            await until(partial(has_recovered, operator), WAIT_S)
            assert [view.namespace for view in await operator.namespaces()] == ["jobs"]


async def check_only_changed_settings_restart_pods(kube: Kubernetes, installed):
    """Pods restart if their spec changes. Applying again also removes --force-new-cluster."""
    # Renewed certificates change the secret, but not the pods' spec.
    await kube.run("shard-coordinator cert renew && kubectl apply -k cluster")
    renewed = await kube.get_objects("secrets,statefulsets")
    stateful_set = renewed["StatefulSet", "shard-coordinator"]
    assert stateful_set["spec"]["updateStrategy"]["type"] == "RollingUpdate"
    assert pod_spec(renewed) == pod_spec(installed)
    tls_secret = ("Secret", "shard-coordinator-tls")
    assert renewed[tls_secret]["data"]["api.pem"] != installed[tls_secret]["data"]["api.pem"]

    # A changed node.toml does change the spec.
    await kube.run("""echo 'level = "debug"' >> cluster/node.toml; kubectl apply -k cluster""")
    assert pod_spec(await kube.get_objects("statefulsets")) != pod_spec(installed)


def pod_spec(objects):
    return objects["StatefulSet", "shard-coordinator"]["spec"]["template"]["spec"]


async def test_the_steps_for_older_versions_wait_for_each_node(tmp_path, processes: Processes):
    kube = Kubernetes(tmp_path, processes)
    await kube.start()
    await kube.run(guide_script("init --kubernetes"))
    for pod in PODS:
        await kube.report_ready(pod, LONG_AGO)
    steps = guide_script("partition")
    await check_rollout(kube, f"""echo 'level = "debug"' >> cluster/node.toml\n{steps}""")
    await check_rollout(kube, steps.replace("kubectl apply -k cluster", "nodes rollout restart"))


async def check_rollout(kube: Kubernetes, steps):
    """Each pod is replaced only once the previous one has passed `minReadySeconds`."""
    before = await kube.get_objects("pods")

    async def replaced_pods():
        uids = {pod["metadata"]["uid"] for pod in (await kube.get_objects("pods")).values()}
        return [pod for pod in PODS if before["Pod", pod]["metadata"]["uid"] not in uids]

    async def is_replaced(pod):
        return pod in await replaced_pods()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(kube.run(steps))
        for number, pod in reversed(list(enumerate(PODS))):
            await until(partial(is_replaced, pod), WAIT_S)
            await kube.report_ready(pod, NOT_YET)
            await asyncio.sleep(2)  # time for wrong steps to go on
            assert await replaced_pods() == PODS[number:]
            # Newer versions wait by themselves, so also check what makes the older ones wait.
            (stateful_set,) = (await kube.get_objects("statefulsets")).values()
            assert stateful_set["spec"]["updateStrategy"]["rollingUpdate"]["partition"] == number
            await kube.report_ready(pod, LONG_AGO)


async def test_an_apply_keeps_the_fleets_size_after_the_autoscaling_steps(
    tmp_path, processes: Processes
):
    kube = Kubernetes(tmp_path, processes)
    await kube.start()
    await kube.run("kubectl create namespace shards")
    step = documented_script("placement.md", "Autoscaling", containing="kubectl")

    async def size_after(script, name):
        await kube.run(script)
        return (await kube.get_objects("deployments"))["Deployment", name]["spec"]["replicas"]

    for folder, name in [("worker", "tenants"), ("web", "counts")]:
        path = f"configs/{folder}/kubernetes.yaml"
        manifest, copy = (DOCS.parent / path).read_text(), tmp_path / path
        copy.parent.mkdir(parents=True)
        copy.write_text(manifest)
        apply = f"kubectl -n shards apply -f {path}"
        assert await size_after(apply, name) == 3
        # An autoscaler uses the same subresource.
        await kube.run(f"kubectl -n shards scale deployment/{name} --replicas 12")

        manifest = re.sub(r"(?m)^  replicas: .*\n", "", manifest)
        copy.write_text(manifest)
        preview = await kube.run(f"{apply} --dry-run=server -o jsonpath={{..spec.replicas}}")
        assert preview == "1", "without the step"
        assert await size_after(step.replace("worker", folder), name) == 12
        assert await size_after(apply, name) == 12
        copy.write_text(manifest.replace(f"{name}:1", f"{name}:2"))
        assert await size_after(apply, name) == 12
