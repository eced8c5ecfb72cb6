"""Checks that the Kubernetes, systemd and container files in configs/ match the product.

Their ports, paths, settings, probes and exit statuses must agree with the code and with each other.
The files are parsed, not deployed.
"""

import configparser
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from coordinator import __version__
from coordinator.__main__ import main as server_main
from coordinator.api.routes import ROUTES
from coordinator.config.settings import Settings, SettingsError, parse_settings
from shard_coordinator.executor import shutdown
from shard_coordinator.executor.executor import LEAVE_TIMEOUT_S

ROOT = Path(__file__).parents[1]
CONFIGS = ROOT / "configs"
KUBERNETES = CONFIGS / "kubernetes" / "shard-coordinator.yaml"
UNIT = CONFIGS / "systemd" / "shard-coordinator.service"
CONTAINERFILE = (CONFIGS / "container" / "Containerfile").read_text()
GET_PATHS = {route.path for route in ROUTES if route.method == "GET"}

# Kubernetes.

OBJECTS: dict[tuple[str, str], dict[str, Any]] = {
    (item["kind"], item["metadata"]["name"]): item
    for item in yaml.safe_load_all(KUBERNETES.read_text())
}
STATEFUL_SET = OBJECTS["StatefulSet", "shard-coordinator"]["spec"]
POD = STATEFUL_SET["template"]["spec"]
(CONTAINER,) = POD["containers"]
LABELS = STATEFUL_SET["template"]["metadata"]["labels"]
PODS = [f"shard-coordinator-{number}" for number in range(STATEFUL_SET["replicas"])]


def pod_settings(pod: str) -> Settings:
    """The settings that a pod's node gets from its file and its environment."""
    environ = {"POD_NAME": pod, "POD_NAMESPACE": "shards"}
    for variable in CONTAINER["env"]:
        if "value" in variable:
            # Kubernetes replaces $(NAME) with an earlier variable.
            environ[variable["name"]] = re.sub(
                r"\$\((\w+)\)", lambda match: environ[match[1]], variable["value"]
            )
    text = OBJECTS["ConfigMap", "shard-coordinator"]["data"]["node.toml"]
    return parse_settings(text, environ)


@pytest.mark.parametrize("pod", PODS)
def test_each_pods_settings_are_valid_and_enable_a_journal_tls_and_tokens(pod: str) -> None:
    settings = pod_settings(pod)
    assert settings.node.name == pod
    assert set(settings.node.peers) == set(PODS)
    assert settings.storage.dir
    security = settings.security
    assert security.peer_ca
    assert security.peer_key.endswith(f"/{pod}.key")
    assert security.tokens_file
    assert security.api_certificate
    assert not security.insecure
    assert settings.api.advertised_url == (f"https://{pod}.shard-coordinator-peers.shards.svc:7070")


def test_a_pod_without_tokens_would_not_start() -> None:
    text = OBJECTS["ConfigMap", "shard-coordinator"]["data"]["node.toml"]
    environ = {
        "SHARD_COORDINATOR__NODE__NAME": PODS[0],
        "SHARD_COORDINATOR__API__ADVERTISED_URL": "https://a:7070",
        "SHARD_COORDINATOR__SECURITY__TOKENS_FILE": "",
    }
    with pytest.raises(SettingsError, match=r"lacks security\.tokens_file"):
        parse_settings(text, environ)


def test_ports_are_the_same_in_settings_container_services_and_policy() -> None:
    settings = pod_settings(PODS[0])
    _, api = settings.api_address
    raft = int(settings.node.raft_bind.rpartition(":")[2])
    ports = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
    assert ports == {"api": api, "raft": raft}
    for (kind, _), item in OBJECTS.items():
        if kind == "Service":
            for port in item["spec"]["ports"]:
                assert port["port"] == ports[port["targetPort"]]
    rules = OBJECTS["NetworkPolicy", "shard-coordinator"]["spec"]["ingress"]
    # A rule with `from` admits only the listed sources. The API is open to all.
    is_restricted = {port["port"]: "from" in rule for rule in rules for port in rule["ports"]}
    assert is_restricted == {raft: True, api: False}


def test_peer_names_resolve_before_pods_are_ready() -> None:
    headless = OBJECTS["Service", STATEFUL_SET["serviceName"]]["spec"]
    assert headless["clusterIP"] == "None"
    assert headless["publishNotReadyAddresses"] is True
    assert STATEFUL_SET["podManagementPolicy"] == "Parallel"
    for pod, address in pod_settings(PODS[0]).node.peers.items():
        assert address == f"{pod}.{STATEFUL_SET['serviceName']}:7071"


def test_all_selectors_match_the_pods_and_only_one_pod_may_be_disrupted() -> None:
    assert STATEFUL_SET["selector"]["matchLabels"] == LABELS
    for (kind, name), item in OBJECTS.items():
        spec = item.get("spec", {})
        selector = spec.get("selector") or spec.get("podSelector")
        if selector is not None:
            assert selector.get("matchLabels", selector) == LABELS, (kind, name)
    assert OBJECTS["PodDisruptionBudget", "shard-coordinator"]["spec"]["maxUnavailable"] == 1
    assert STATEFUL_SET["replicas"] % 2 == 1


def test_probes_use_the_right_endpoints() -> None:
    paths = {
        probe: CONTAINER[probe]["httpGet"]["path"]
        for probe in ("startupProbe", "livenessProbe", "readinessProbe")
    }
    assert paths == {
        "startupProbe": "/livez",
        "livenessProbe": "/livez",
        "readinessProbe": "/readyz",
    }
    assert set(paths.values()) <= GET_PATHS
    for probe in paths:
        assert CONTAINER[probe]["httpGet"]["scheme"] == "HTTPS"
        assert CONTAINER[probe]["httpGet"]["port"] == "api"


def test_every_referenced_file_is_mounted_and_the_journal_persists() -> None:
    settings = pod_settings(PODS[0])
    mounts = {mount["mountPath"]: mount["name"] for mount in CONTAINER["volumeMounts"]}
    volumes = {volume["name"] for volume in POD["volumes"]}
    volumes |= {template["metadata"]["name"] for template in STATEFUL_SET["volumeClaimTemplates"]}
    assert set(mounts.values()) == volumes
    security = settings.security
    config_file = CONTAINER["args"][1]  # follows --config
    for path in (
        security.peer_ca, security.peer_certificate, security.peer_key, security.tokens_file,
        security.api_certificate, security.api_key, security.api_ca, config_file,
        settings.storage.dir,
    ):  # fmt: skip
        assert any(path.startswith(f"{mount}/") for mount in mounts), path
    (claim,) = STATEFUL_SET["volumeClaimTemplates"]
    assert settings.storage.dir.startswith(
        next(path for path, name in mounts.items() if name == claim["metadata"]["name"])
    )


def test_the_pod_is_unprivileged_has_no_cpu_limit_and_runs_this_version() -> None:
    assert POD["securityContext"]["runAsNonRoot"] is True
    user = POD["securityContext"]["runAsUser"]
    assert f"USER {user}:{user}" in CONTAINERFILE
    assert CONTAINER["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }
    # A leader whose CPU is throttled would lose its leadership.
    assert "cpu" not in CONTAINER["resources"]["limits"]
    assert CONTAINER["image"].endswith(f":{__version__}")


@pytest.mark.parametrize(
    ("manifest", "field", "page", "version"),
    [
        ("kubernetes/shard-coordinator.yaml", "minReadySeconds", "deployment.md", "1.34"),
        ("web/kubernetes.yaml", "sleep", "web/web-deployment.md", "1.30"),
        (
            "worker/kubernetes.yaml",
            "unhealthyPodEvictionPolicy",
            "workers/worker-deployment.md",
            "1.27",
        ),
    ],
)
def test_the_manual_names_the_version_that_a_field_needs(manifest, field, page, version) -> None:
    assert f" {field}:" in (CONFIGS / manifest).read_text()
    assert f"Kubernetes {version}" in (ROOT / "docs" / page).read_text()


@pytest.mark.parametrize("path", ["configs/worker/kubernetes.yaml", "configs/web/kubernetes.yaml"])
def test_a_deployment_has_three_replicas_until_the_autoscaling_steps_remove_them(path) -> None:
    # tests/system/test_kubernetes.py runs those steps.
    text = (ROOT / path).read_text()
    assert "docs/placement.md" in re.search(r"(?m)(^  #.*\n)*  replicas: 3$", text)[0]
    steps = (ROOT / "docs/placement.md").read_text().partition("\n## Autoscaling\n")[2]
    assert "apply set-last-applied" in steps
    assert path in steps


def first_container(path) -> dict[str, Any]:
    deployment, *_ = yaml.safe_load_all((CONFIGS / path).read_text())
    return deployment["spec"]["template"]["spec"]["containers"][0]


def test_the_web_service_requests_the_memory_of_full_workers() -> None:
    container = first_container("web/kubernetes.yaml")
    variables = {variable["name"]: variable.get("value") for variable in container["env"]}
    max_mib = re.search(r"max_bytes=(\d+) \* 2\*\*20", (CONFIGS / "web/app.py").read_text())[1]
    results = (ROOT / "bench/README.md").read_text().partition("results: web-max-bytes")[2]
    header, _, *rows = results.split("\n\n")[1].splitlines()
    column = header.split(" | ").index(f"{max_mib} MiB: peak")
    peak_mib = max(int(row.split(" | ")[column].removesuffix(" MiB")) for row in rows)
    requested_mib = int(container["resources"]["requests"]["memory"].removesuffix("Mi"))
    assert requested_mib > int(variables["WEB_CONCURRENCY"]) * peak_mib


def test_the_worker_has_no_memory_limit_by_default() -> None:
    # With a shared model or cache, the option makes tenants wait that would fit.
    container = first_container("worker/kubernetes.yaml")
    assert "WORKER_MEMORY_LIMIT" not in {variable["name"] for variable in container["env"]}
    assert "limits" not in container["resources"]


def test_the_commented_lines_tell_the_worker_the_memory_limit_of_its_container() -> None:
    manifest = (CONFIGS / "worker/kubernetes.yaml").read_text()
    enabled = re.sub(r"# (?=[ -]*\w+:)", "", manifest)
    (container,) = next(yaml.safe_load_all(enabled))["spec"]["template"]["spec"]["containers"]
    program = (CONFIGS / "worker/worker.py").read_text()
    name = re.search(r'memory_limit=os.environ.get\("(\w+)"\)', program)[1]
    # Without a divisor, the value is in bytes. Without a limit, it would be the machine's memory.
    source = {"resourceFieldRef": {"resource": "limits.memory"}}
    assert {"name": name, "valueFrom": source} in container["env"]
    assert container["resources"]["limits"] == {
        "memory": container["resources"]["requests"]["memory"]
    }


# The time between SIGTERM and SIGKILL.

SAVES_S = LEAVE_TIMEOUT_S + shutdown._OVERTIME_S
EXIT_S = SAVES_S + shutdown._REPORT_TIMEOUT_S + shutdown._DEREGISTER_TIMEOUT_S


@pytest.mark.parametrize(
    ("path", "before_number"),
    [
        ("configs/web/counts.service", "TimeoutStopSec="),
        ("configs/web/kubernetes.yaml", "terminationGracePeriodSeconds: "),
        ("configs/worker/compose.yaml", "stop_grace_period: "),
        ("configs/worker/kubernetes.yaml", "terminationGracePeriodSeconds: "),
        ("configs/worker/tenants@.service", "TimeoutStopSec="),
        ("docs/placement.md", "`terminationGracePeriodSeconds` to "),
        ("docs/web/web-deployment.md", "--stop-timeout "),
        ("docs/web/web-deployment.md", "\nAllow "),
        ("docs/workers/running-work.md", "Let your supervisor wait "),
        ("docs/workers/worker-deployment.md", "outlasts a crash, and "),
    ],
)
def test_no_worker_is_killed_while_its_exit_may_still_save(path, before_number) -> None:
    text = (ROOT / path).read_text()
    (limit_s,) = map(int, re.findall(rf"{before_number}(\d+)", text))
    pre_stop_s = sum(map(int, re.findall(r"sleep: { seconds: (\d+) }", text)))
    assert limit_s > pre_stop_s + EXIT_S
    if path.startswith("configs"):
        assert f" {SAVES_S:g} s" in text  # in the comment that explains the limit


# systemd.


def read_unit() -> configparser.ConfigParser:
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    # Keep the case of the keys.
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read(UNIT)
    return parser


def test_the_unit_matches_the_notifications_signals_and_exit_status_of_a_node() -> None:
    service = read_unit()["Service"]
    assert service["Type"] == "notify"
    assert service["NotifyAccess"] == "main"
    assert service["ExecReload"] == "/bin/sh -c 'kill -HUP ${MAINPID}'"
    assert float(service["WatchdogSec"]) >= 5.0, "longer than any harmless stall"
    assert service["RestartPreventExitStatus"] == "2", "the exit status for invalid settings"
    user = (CONFIGS / "systemd" / "shard-coordinator.sysusers").read_text()
    assert f"\nu {service['User']} " in user


def options_in(text: str) -> set[str]:
    """Return the long command-line options in the text."""
    return set(re.findall(r"(?<![\w-])--[a-z-]+(?![\w-])", text))


def test_the_units_command_line_is_valid(monkeypatch, capsys) -> None:
    monkeypatch.setattr(sys, "argv", ["shard-coordinator", "--help"])
    with pytest.raises(SystemExit):
        server_main()
    help_text = capsys.readouterr().out
    used_options = options_in(read_unit()["Service"]["ExecStart"])
    assert used_options
    assert used_options <= options_in(help_text)


SYSTEMD_ANALYZE = shutil.which("systemd-analyze") or ""


@pytest.mark.skipif(not SYSTEMD_ANALYZE, reason="systemd-analyze is not installed")
@pytest.mark.parametrize(
    "unit",
    [UNIT, CONFIGS / "web/counts.service", CONFIGS / "worker/tenants@.service"],
    ids=["node", "web", "worker"],
)
def test_systemd_accepts_the_unit_and_rates_it_hardened(tmp_path: Path, unit: Path) -> None:
    assert re.search(r"^LimitNOFILE=\d{5}", unit.read_text(), re.MULTILINE)
    path = tmp_path / unit.name
    path.write_text(re.sub(r"/opt/[\w-]+/bin/\S+", "/bin/true", unit.read_text()))
    verified = subprocess.run(
        [SYSTEMD_ANALYZE, "verify", str(path)], capture_output=True, text=True, check=False
    )
    assert (verified.returncode, verified.stderr) == (0, "")
    # The threshold is an exposure of 2.0, on systemd's scale from 0 (hardened) to 10.
    rated = subprocess.run(
        [SYSTEMD_ANALYZE, "security", "--offline=true", "--threshold=20", str(path)],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert rated.returncode == 0, rated.stdout[-300:]


# Container.


def test_the_containerfile_copies_existing_files_and_has_the_right_signal_ports_and_probe() -> None:
    for copied in re.findall(r"^COPY (?!--from)(.+) \S+$", CONTAINERFILE, re.MULTILINE):
        for name in copied.split():
            assert (ROOT / name).exists(), name
    assert "STOPSIGNAL SIGTERM" in CONTAINERFILE
    assert "EXPOSE 7070 7071" in CONTAINERFILE
    assert "--ping" in options_in(CONTAINERFILE.partition("HEALTHCHECK")[2])
    versions = re.findall(r"python:(\d+\.\d+)-slim", CONTAINERFILE)
    assert len(set(versions)) == 1  # all stages use the same Python


def test_deployments_keep_a_journal_in_their_persistent_folder() -> None:
    production = parse_settings((CONFIGS / "production.toml").read_text(), {})
    assert production.storage.dir == pod_settings(PODS[0]).storage.dir
    folder = Path(production.storage.dir).parent
    assert f"VOLUME {folder}\n" in CONTAINERFILE
    assert f"StateDirectory={folder.relative_to('/var/lib')}\n" in UNIT.read_text()


def test_pods_are_scraped_with_a_token_and_keep_their_labels() -> None:
    # Scraping by annotation cannot send a token, so a PodMonitor is used instead.
    assert "prometheus.io/" not in KUBERNETES.read_text()
    monitor = yaml.safe_load(KUBERNETES.with_name("pod-monitor.yaml").read_text())["spec"]
    (endpoint,) = monitor["podMetricsEndpoints"]
    assert monitor["selector"]["matchLabels"].items() <= LABELS.items()
    assert endpoint["port"] in {port["name"] for port in CONTAINER["ports"]}
    assert pod_settings(PODS[0]).api_url.startswith(f"{endpoint['scheme']}://")
    assert endpoint["authorization"]["credentials"]["key"] == "metrics.token"
    assert endpoint["honorLabels"]
