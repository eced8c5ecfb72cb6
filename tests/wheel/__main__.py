"""Smoke-test the built wheel at the lowest and highest allowed dependency versions.

Installs the wheel twice outside the checkout, with `[server,cli]` and without extras, and runs a
node, an executor, a router and shardctl. Then installs it from the wheel and from a git URL of the
last commit, and runs the web guide's example, `dev` and `demo` in both. Needs a package index.
"""

import argparse
import asyncio
import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import zipfile
from email import message_from_bytes
from pathlib import Path

from packaging.requirements import Requirement

from coordinator.demo.processes import Processes
from tests.ports import free_port_pair, free_ports
from tests.wheel import readme

ROOT = Path(__file__).parents[2]
UV = (sys.executable, "-m", "uv")
RESOLUTIONS = {"lowest": "lowest-direct", "highest": "highest"}
"""The values of our option `--resolution`, each with its name in uv."""
COMMAND_TIMEOUT_S = 300
IGNORED_VARIABLES = [name for name in os.environ if name.startswith(("PYTHON", "SHARD"))]
"""Variables that could point the installed programs at the checkout or at another cluster."""
NODE_CONFIG = """
[node]
name = "n1"
peers = {{ n1 = "127.0.0.1:{raft}" }}
[api]
bind = "127.0.0.1:{api}"
[storage]
dir = "data"
[log]
format = "json"
[namespaces.jobs]
kind = "open"
policy = {{ lease_ttl_s = 5.0, heartbeat_interval_s = 0.5, initial_hold_s = 0.0 }}
"""


def run(*argv: str | Path, status: int = 0) -> subprocess.CompletedProcess[str]:
    """Run a command, and fail with its output unless it exits with `status`."""
    result = subprocess.run(
        argv,
        env={name: value for name, value in os.environ.items() if name not in IGNORED_VARIABLES},
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    assert result.returncode == status, (
        f"{shlex.join(map(str, argv))} exited with {result.returncode}, expected {status}:\n"
        f"{result.stdout}{result.stderr}"
    )
    return result


def requirements_of(wheel: Path, extras: tuple[str, ...]) -> list[Requirement]:
    with zipfile.ZipFile(wheel) as archive:
        (name,) = (name for name in archive.namelist() if name.endswith(".dist-info/METADATA"))
        lines = message_from_bytes(archive.read(name)).get_all("Requires-Dist")
    return [
        requirement
        for requirement in map(Requirement, lines)
        if requirement.marker is None
        or any(requirement.marker.evaluate({"extra": extra}) for extra in extras)
    ]


def install_wheel(wheel: Path, python: str, resolution: str, *extras: str) -> Path:
    """Install the wheel in a new virtual environment and return its `bin` folder."""
    venv = Path("-".join(extras) or "base").resolve()
    run(*UV, "venv", "--no-python-downloads", "--python", python, venv)
    # uv lowers only what its command line names, so the wheel's requirements are repeated there.
    requirements = requirements_of(wheel, extras)
    # A release older than the interpreter has no wheel for it, and often does not compile.
    # pysyncobj is pure Python and pinned to one version, so it may be built from source.
    only_binary_options = [
        f"--only-binary={requirement.name}"
        for requirement in requirements
        if requirement.name != "pysyncobj"
    ]
    run(
        *(*UV, "pip", "install", "--python", venv, "--resolution", RESOLUTIONS[resolution]),
        *only_binary_options,
        wheel,
        *(f"{requirement.name}{requirement.specifier}" for requirement in requirements),
    )
    names = {requirement.name for requirement in requirements}
    pins = run(*UV, "pip", "freeze", "--python", venv).stdout.splitlines()
    print(f"  {venv.name}:", *(pin for pin in pins if pin.partition("==")[0] in names), flush=True)
    return venv / "bin"


def check_clients(full_bin: Path, base_bin: Path, url: str) -> None:
    """Run shardctl and a user's program against the node at `url`.

    `full_bin` belongs to the install with extras, and `base_bin` to the one without. The user's
    program, service.py, runs an executor and a router.
    """
    shardctl = (full_bin / "shardctl", "--endpoints", url, "--request-timeout", "60", "-n", "jobs")
    run(*shardctl, "namespace", "create", "other")  # retries until the node is the leader
    for bin_dir in (full_bin, base_bin):
        run(bin_dir / "python", "service.py", url)
    run(full_bin / "python", "service.py")  # without an endpoint, it starts its own `LocalCluster`
    # shardctl shows the shard and the executor that service.py created.
    shards = json.loads(run(*shardctl, "-o", "json", "shard", "list").stdout)["shards"]
    assert [shard["key"] for shard in shards] == ["acme"], shards
    events = run(*shardctl, "events", "list", "--since", "10m").stdout
    assert "worker" in events, events


def check_missing_extras_are_named(base_bin: Path) -> None:
    """Without extras, each program that needs one must fail and name it."""

    def last_error_line(*argv: str | Path, status: int) -> str:
        return run(*argv, status=status).stderr.splitlines()[-1]

    service = (base_bin / "python", "service.py")
    assert "[cli]" in last_error_line(base_bin / "shardctl", "--help", status=2)
    assert "[server]" in last_error_line(base_bin / "shard-coordinator", "--help", status=2)
    # `LocalCluster` and the endpoint `local://` both run a node.
    assert "[server]" in last_error_line(*service, status=1)
    local_service = ("env", "SHARDCTL_LOCAL_DIR=local", *service, "local://")
    assert "[server]" in last_error_line(*local_service, status=1)


async def check_node(full_bin: Path, base_bin: Path) -> None:
    """Run the installed node with its clients. It must log no error and stop cleanly."""
    raft, api = free_ports(2)
    config, log = Path("node.toml"), Path("node.log")
    await asyncio.to_thread(config.write_text, NODE_CONFIG.format(raft=raft, api=api))
    async with Processes(Path.cwd()) as processes:
        argv = [str(full_bin / "shard-coordinator"), "--config", str(config)]
        await processes.start("node", argv, without=IGNORED_VARIABLES)
        try:
            await asyncio.to_thread(check_clients, full_bin, base_bin, f"http://127.0.0.1:{api}")
            assert await processes.terminate("node") == 0, "the node did not stop cleanly"
            for line in map(json.loads, (await asyncio.to_thread(log.read_text)).splitlines()):
                assert line["level"] not in {"error", "critical"}, line
                # This warning is expected with an untested aiohttp version. With a tested one, it
                # means that the node did not find the aiohttp internals that it relies on.
                if line["event"] == "aiohttp_unsupported":
                    assert line["installed"] not in line["supported"].split(","), line
        except Exception as error:
            error.add_note(f"Node log:\n{await asyncio.to_thread(log.read_text)}")
            raise


def install_from_url(url: str, python: str) -> Path:
    """Install from `url` as the web guide says, and return the environment's `bin` folder."""
    venv = Path("venv").resolve()
    run(*UV, "venv", "--no-python-downloads", "--python", python, venv)
    run(*UV, "pip", "install", "--python", venv, "pytest", "httpx", *readme.install_arguments(url))
    return venv / "bin"


async def check_dev(bin_dir: Path) -> None:
    """Run a user's program against `dev`, the development node, which needs two adjacent ports."""
    port = free_port_pair()
    service = shutil.copy(Path(__file__).with_name("service.py"), ".")
    argv = ["/usr/bin/env", f"XDG_STATE_HOME={Path.cwd()}", str(bin_dir / "shard-coordinator")]
    async with Processes() as processes:
        await processes.start("dev", [*argv, "dev", "--port", str(port)], without=IGNORED_VARIABLES)
        await asyncio.to_thread(run, bin_dir / "python", service, f"http://127.0.0.1:{port}")
        assert await processes.terminate("dev") == 0, "the node did not stop cleanly"


def check_demo(bin_dir: Path) -> None:
    """The demo runs a cluster with ten executors. It must find no fault and even out the load."""
    result = run(bin_dir / "shard-coordinator", "demo", "--seconds", "40", "--json")
    summary = json.loads(result.stdout)
    assert (summary["faults"], summary["executors"]) == ([], 10), summary
    assert summary["spread_after"] < summary["spread_before"], summary


def check_conformance(bin_dir: Path) -> None:
    """The installed kit passes the conformance check, which starts a script of the wheel."""
    worker = shutil.copy(ROOT / "tests" / "conformance" / "kit_worker.py", ".")
    check = [bin_dir / "shard-coordinator", "conformance", "--only", "release,pause", "--json"]
    result = run(*check, "--", bin_dir / "python", worker)
    assert json.loads(result.stdout)["result"] == "passed", result.stdout


def check_dependency_versions(wheel: Path, python: str, resolution: str, folder: Path) -> None:
    """Install with the lowest or highest dependencies, with and without extras, and run a node."""
    print(f"{run(python, '--version').stdout.strip()}, {resolution} versions", flush=True)
    folder.mkdir()
    shutil.copy(Path(__file__).with_name("service.py"), folder)
    with contextlib.chdir(folder):
        full_bin = install_wheel(wheel, python, resolution, "server", "cli")
        base_bin = install_wheel(wheel, python, resolution)
        asyncio.run(check_node(full_bin, base_bin))
        check_missing_extras_are_named(base_bin)
    print("  passed")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.wheel", description=__doc__)
    parser.add_argument("--resolution", choices=RESOLUTIONS, help="default: both")
    parser.add_argument(
        "--python", metavar="PATH", default=sys.executable, help="default: this one"
    )
    options = parser.parse_args()
    executable = shutil.which(options.python)
    if executable is None:
        parser.error(f"--python: no executable at {options.python}")
    python = str(Path(executable).absolute())
    with tempfile.TemporaryDirectory(prefix="wheel-") as temporary:
        run(*UV, "build", "--wheel", "--python", python, "--out-dir", temporary, ROOT)
        (wheel,) = Path(temporary).glob("*.whl")
        for resolution in [options.resolution] if options.resolution else RESOLUTIONS:
            check_dependency_versions(wheel, python, resolution, Path(temporary, resolution))
        sources = {"wheel": wheel.as_uri()}
        if (ROOT / ".git").exists():
            commit = run("git", "-C", ROOT, "rev-parse", "HEAD").stdout.strip()
            sources["git"] = f"git+{ROOT.as_uri()}@{commit}"
        else:
            print("dev, demo and import names, installed from git: skipped, not a git checkout")
        for source, url in sources.items():
            print(f"dev, demo and import names, installed from {source}", flush=True)
            with contextlib.chdir(tempfile.mkdtemp(dir=temporary)):
                bin_dir = install_from_url(url, python)
                readme.check_example(bin_dir)
                asyncio.run(check_dev(bin_dir))
                check_demo(bin_dir)
                check_conformance(bin_dir)
            print("  passed")


if __name__ == "__main__":
    main()
