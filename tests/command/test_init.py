"""`shard-coordinator init` writes the files of a cluster that starts, and never overwrites them.

Given the hosts, it creates `cluster/` with settings, certificates and a tokens file for each node,
the CAs in `ca/`, and one token per role in `clients/`. A host's port is for the API, and Raft uses
the next one.
"""

import contextlib
import os
import shutil
import ssl
import subprocess
import sys

import pytest

from coordinator.command.init import main
from coordinator.config.settings import load_settings
from coordinator.demo.processes import Processes
from coordinator.provision.authority import issue_for_members
from coordinator.validation import validate
from shard_coordinator import Operator, errors
from tests.ports import free_port_pair


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.long
async def test_the_cluster_starts_with_tls_tokens_and_journals(tmp_path):
    hosts = [f"{name}:{free_port_pair()}" for name in ("localhost", "127.0.0.1", "127.0.0.1")]
    # Both folders are relative to the one in which each node is started below.
    assert main([*hosts, "--config-dir", ".", "--data-dir", "journal"]) == 0
    tls = ssl.create_default_context(cafile="cluster/clients/api-ca.pem")
    tls.verify_flags |= ssl.VERIFY_X509_STRICT

    def connect(host, role):
        token_file = f"cluster/clients/{role}.token" if role else None
        return Operator([f"https://{host}"], tls=tls, token_file=token_file, timeout_s=40)

    async with Processes() as processes:
        for name in ("n1", "n2", "n3"):
            with contextlib.chdir(f"cluster/{name}"):
                argv = [sys.executable, "-m", "coordinator", "--config", "node.toml"]
                await processes.start(name, argv)
        for host in hosts:  # two of them forward to the leader
            async with connect(host, "operator") as operator:
                assert (await operator.create_namespace("jobs", kind="open")).namespace == "jobs"
        for role, error in ((None, errors.Unauthenticated), ("viewer", errors.Forbidden)):
            async with connect(hosts[0], role) as operator:
                with pytest.raises(error):
                    await operator.delete_namespace("jobs")
    assert all((tmp_path / f"cluster/n{number}/journal").is_dir() for number in (1, 2, 3))


def use_openssl(tmp_path, monkeypatch, edit):
    """Put an `openssl` first on PATH, which edits its arguments with this Python expression."""
    program = tmp_path / "openssl"
    program.write_text(
        f"#!{sys.executable} -S\nimport os, sys\n"
        f"edited = [new for word in sys.argv for new in {edit}]\n"
        f"os.execv({shutil.which('openssl')!r}, edited)\n"
    )
    program.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")


def test_an_openssl_that_defaults_to_explicit_curves_writes_usable_files(tmp_path, monkeypatch):
    # As LibreSSL does. A later option overrides this one.
    edit = "[word] + ['-pkeyopt', 'ec_param_enc:explicit'] * word.startswith('ec_paramgen')"
    use_openssl(tmp_path, monkeypatch, edit)
    assert main(["localhost", "--config-dir", ".", "--data-dir", "journal"]) == 0
    with contextlib.chdir("cluster/n1"):
        assert validate(load_settings("node.toml", {})).errors == ()


def test_files_that_a_node_cannot_load_are_not_written(tmp_path, monkeypatch, capsys):
    use_openssl(tmp_path, monkeypatch, "[word.replace('P-256', 'secp256k1')]")  # not in TLS 1.3
    assert main(["localhost"]) == 1
    assert "a node could not use" in capsys.readouterr().err
    assert not (tmp_path / "cluster").exists()


@pytest.mark.heavy
def test_each_nodes_settings_have_its_host_and_the_data_folder():
    # Hosts in every accepted form, and a folder name that needs escaping in TOML.
    assert main(["A.example,192.0.2.1:8000", "[2001:db8::1]", "--data-dir", '/a "b"\\é']) == 0
    nodes = [load_settings(f"cluster/n{number}/node.toml", {}) for number in (1, 2, 3)]
    assert [(node.api_url, node.node.raft_bind) for node in nodes] == [
        ("https://a.example:7070", "*:7071"),
        ("https://192.0.2.1:8000", "0.0.0.0:8001"),
        ("https://[2001:db8::1]:7070", "[::]:7071"),
    ]
    assert nodes[0].storage.dir == '/a "b"\\é'


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("arguments", "credentials"),
    [("localhost", "worker.token"), ("--kubernetes shards --image node:1", "coordinator-worker")],
)
def test_git_stages_no_secret_and_the_steps_name_the_workers(
    tmp_path, capsys, arguments, credentials
):
    assert main(arguments.split()) == 0
    assert credentials in capsys.readouterr().out
    issue_for_members(tmp_path / "raft", ["n1"], days=1)  # as configs/certs.sh does
    (tmp_path / "app.py").touch()
    script = "git init --quiet && git add --all && git ls-files"
    assert subprocess.check_output(["/bin/sh", "-c", script], text=True) == "app.py\n"


def test_git_stages_no_key_that_was_issued_into_an_existing_folder(tmp_path):
    (tmp_path / ".gitignore").write_text("*.bak")
    (tmp_path / "app.py").touch()
    for _ in range(2):
        issue_for_members(tmp_path, ["n1"], days=1)
    script = "git init --quiet && git add --all && git ls-files"
    staged = subprocess.check_output(["/bin/sh", "-c", script], text=True).split()
    assert staged == [".gitignore", "app.py", "ca.pem", "n1.pem"]
    assert (tmp_path / ".gitignore").read_text() == "*.bak\n/ca.key\n/n1.key\n"


@pytest.mark.heavy
def test_the_files_are_private_and_a_second_run_changes_nothing(tmp_path, capsys):
    def read_files():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    assert main(["a.example", "b.example", "c.example"]) == 0
    before = read_files()
    assert {path.stat().st_mode & 0o777 for path in before} == {0o600}
    # No node's folder has a CA's key.
    assert {path.parent.name for path in tmp_path.rglob("*ca.key")} == {"ca"}
    with pytest.raises(SystemExit):
        main(["a", "b", "c"])
    assert "exists and was not changed" in capsys.readouterr().err
    assert read_files() == before


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("a b", "three or five hosts"),
        ("", "three or five hosts"),
        ("a --name b,c", "not a DNS name"),
        ("a --image x", "--image needs --kubernetes"),
        ("--kubernetes shards", "needs --image"),
        ("--kubernetes shards --image a#b", "needs --image"),
        ("--kubernetes Shards --image x", "not a Kubernetes namespace"),
        ("a --kubernetes shards --image x", "takes no hosts"),
        ("a b A:7071", "at least 2 apart"),  # "a" already uses 7070 and 7071
        ("a b c$d", "not a DNS name"),
        ("a b 192.0.2.300", "not a DNS name"),
        ("a b http://c", "is not HOST[:PORT]"),
        ("a b [::]", "other machines can reach"),
        ("a b [fe80::1%eth0]", "other machines can reach"),
        ("a b c:65535", "below 65535"),
    ],
)
def test_invalid_arguments_write_nothing(tmp_path, capsys, arguments, message):
    with pytest.raises(SystemExit):
        main(arguments.split())
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
