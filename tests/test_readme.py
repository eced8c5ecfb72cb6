"""Runs the examples of the README and the guides that it leads to on real nodes.

The last tests check the make targets, and the Python version that the README names.
"""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.asgi.examples import write_examples
from tests.docs.shell import WAIT_S, open_shell, transcripts, write_node_configs
from tests.waiting import until
from tests.wheel.readme import check_example

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()


def section_to_try(page, heading="Try it"):
    text = (ROOT / page).read_text()
    return re.search(rf"^## {heading}.*?(?=^## |\Z)", text, re.DOTALL | re.MULTILINE)[0]


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_the_readme_calls_a_tenant_before_and_after_a_drain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("r")  # curl needs a short path to the socket
    write_examples("README.md", folder)
    try:
        async with open_shell(folder, TMPDIR=str(folder)) as shell:
            for command, output in transcripts(section_to_try("README.md")):
                await shell.run(command, output)
            assert "Traceback" not in "".join(shell.lines())
    finally:
        for pid_file in folder.glob("*/pid"):
            os.kill(int(pid_file.read_text()), signal.SIGINT)


@pytest.mark.long
@pytest.mark.usefixtures("shard_node")
@pytest.mark.parametrize(("signum", "status"), [(signal.SIGINT, 0), (signal.SIGKILL, -9)])
async def test_two_terminals_share_the_jobs_example_and_one_takes_over(tmp_path, signum, status):
    write_examples("docs/workers/jobs.md", tmp_path)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    section = section_to_try("docs/workers/jobs.md")
    command = re.search(r"```bash\n(.*?)```", section, re.DOTALL)[1].split()
    processes = []

    async def open_terminal(name):
        with (tmp_path / name).open("w") as output:
            process = await asyncio.create_subprocess_exec(
                *command,
                cwd=tmp_path,
                env=os.environ | {"TMPDIR": str(tmp_path)},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        processes.append(process)
        return process

    def latest_tenants(name):
        return set(re.findall(r"syncing (\w{4})", (tmp_path / name).read_text())[-4:])

    try:
        first = await open_terminal("first")  # also starts the node, which must outlast it
        await until(lambda: len(latest_tenants("first")) == 4, WAIT_S)
        await open_terminal("second")
        await until(
            lambda: len(latest_tenants("first")) == len(latest_tenants("second")) == 2, WAIT_S
        )
        assert latest_tenants("first").isdisjoint(latest_tenants("second"))
        os.killpg(first.pid, signum)
        assert await first.wait() == status
        await until(lambda: len(latest_tenants("second")) == 4, WAIT_S)
    finally:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    for name in ("first", "second"):
        lines = (tmp_path / name).read_text().splitlines()
        assert [line for line in lines if line and not line.startswith("syncing")] == []


@pytest.mark.long
def test_the_web_example_keeps_a_key_in_one_worker_and_saves_it():
    """`check_example` asserts that two requests reach one worker, and that Ctrl-C saves."""
    check_example(Path(sys.executable).parent)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("shard_node")
async def test_the_task_and_command_examples_run_word_for_word_and_ctrl_c_frees_the_ports(tmp_path):
    """The folder has no pyproject.toml, so `make cluster` fails if it tries to install anything."""
    on_free_ports = write_node_configs(tmp_path)
    write_examples("docs/tutorial.md", tmp_path)
    shutil.copy(ROOT / "Makefile", tmp_path)
    script = "configs/cluster.sh"
    (tmp_path / script).write_text(on_free_ports((ROOT / script).read_text()))
    (tmp_path / ".venv/bin").mkdir(parents=True)
    for program in ("python", "shard-coordinator", "shardctl"):
        (tmp_path / ".venv/bin" / program).symlink_to(Path(sys.executable).with_name(program))
    tasks = section_to_try("docs/tutorial.md", "Balance by CPU use")
    section = on_free_ports(tasks + section_to_try("docs/workers/commands.md"))
    start_nodes = re.search(r"```bash\n(.*?)```", section, re.DOTALL)[1]
    nodes = await asyncio.create_subprocess_exec(
        *start_nodes.split(),
        cwd=tmp_path,
        start_new_session=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    try:
        endpoint = on_free_ports("127.0.0.1:7070")
        log = await nodes.stdout.readuntil(f"ready. Dashboard: http://{endpoint}".encode())
        # A busy machine may cause other warnings.
        assert not re.search(rb"ERROR|state_in_memory|connections_bounded", log)
        async with open_shell(
            tmp_path,
            SHARDCTL_ENDPOINTS=endpoint,
            SHARDCTL_LOCAL_DIR=os.environ["SHARDCTL_LOCAL_DIR"],
        ) as shell:
            for command, output in transcripts(section):
                await shell.run(command, output)
            assert not re.search("Traceback|error: 503|recovering", "".join(shell.lines()))
        os.killpg(nodes.pid, signal.SIGINT)  # Ctrl-C
        await asyncio.wait_for(nodes.wait(), WAIT_S)
        for address in on_free_ports(":7070 :7170 :7270").split():
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection("127.0.0.1", int(address[1:]))
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(nodes.pid, signal.SIGKILL)
        await nodes.wait()


def test_no_curl_command_hides_its_errors():
    flags = re.findall(r"\bcurl (-\w+)", README)
    assert flags
    assert [flag for flag in flags if "s" in flag and "S" not in flag] == []


@pytest.mark.parametrize("target", ["cluster", "demo"])
def test_a_first_run_installs_no_development_packages(tmp_path, target):
    for name in ("Makefile", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    commands = subprocess.check_output(
        ["/usr/bin/env", "make", "--dry-run", target], cwd=tmp_path, text=True
    )
    assert re.findall(r"pip install .* '(.*)'", commands) == [".[server,cli,calls]"]


def test_every_make_target_that_the_readme_names_exists():
    makefile = (ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^([a-z-]+):", makefile, re.MULTILINE))
    referenced = set(re.findall(r"(?:^|`)make ([a-z-]+)", README, re.MULTILINE))
    assert referenced
    assert referenced <= targets


def test_the_readme_names_the_python_that_the_package_asks_for():
    package = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    version = (ROOT / ".python-version").read_text().strip()
    assert package["requires-python"] == f">={version}"
    assert f"Python ≥ {version}" in README


def test_every_command_of_the_installation_page_covers_the_first_example():
    page = (ROOT / "docs/install.md").read_text()
    commands = re.findall(r"(?m)^(?:pip install|uv add|uv tool install) .*", page)
    assert commands
    assert [command for command in commands if "server" not in command] == []
    for_projects = [command for command in commands if not command.startswith("uv tool")]
    assert [command for command in for_projects if "calls" not in command] == []
