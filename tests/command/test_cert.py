"""`shard-coordinator cert` and `configs/certs.sh` issue certificates and never replace a CA.

Each test runs on a fresh copy of the folder `cluster` that `shard-coordinator init` wrote for three
hosts. It has a subfolder per node, with a Raft certificate (`n1.pem`) and an API certificate
(`api.pem`), and `ca/` with their two CAs. `cert renew` reissues certificates, and `cert issue`
writes the files for a node on a new host.
"""

import contextlib
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from coordinator.command import init
from coordinator.command.cert import main as cert_main
from coordinator.config.settings import load_settings
from coordinator.provision.authority import names_in, verify
from coordinator.validation import validate

SCRIPT = Path(__file__).parents[2] / "configs" / "certs.sh"


@pytest.fixture(scope="module")
def initial_folder(tmp_path_factory):
    """A folder written by `init` for three hosts."""
    out = tmp_path_factory.mktemp("init") / "cluster"
    hosts = ["a.example", "192.0.2.2", "[2001:db8::3]:8000"]
    extra_name = ["--name", "LB.example"]  # is added to every API certificate
    assert init.main([*hosts, *extra_name, "--config-dir", ".", "--out", str(out)]) == 0
    return out


@pytest.fixture(autouse=True)
def fresh_cluster_folder(initial_folder, tmp_path, monkeypatch):
    shutil.copytree(initial_folder, tmp_path / "cluster")
    monkeypatch.chdir(tmp_path)


def read_files():
    paths = (path for path in Path("cluster").rglob("*") if path.is_file())
    return {str(path.relative_to("cluster")): path.read_bytes() for path in paths}


def files_changed_since(before):
    return {name for name, content in read_files().items() if before.get(name) != content}


def load_and_validate(node):
    with contextlib.chdir(f"cluster/{node}"):
        settings = load_settings("node.toml", {"SHARD_COORDINATOR__STORAGE__DIR": "journal"})
        assert validate(settings).errors == ()
    return settings


def run_cert(arguments):
    """Run the command and return its exit status."""
    try:
        return cert_main(arguments.split())
    except SystemExit as ended:
        return ended.code


@pytest.mark.heavy
@pytest.mark.parametrize(("nodes", "renewed"), [([], ["n1", "n2", "n3"]), (["n3"], ["n3"])])
def test_renewal_replaces_only_certificates_and_keys_and_keeps_the_host_names(nodes, renewed):
    before = read_files()
    assert cert_main(["renew", *nodes, "--name", "198.51.100.7"]) == 0
    assert files_changed_since(before) == {
        f"{node}/{stem}.{suffix}"
        for node in renewed
        for stem in (node, "api")
        for suffix in ("pem", "key")
    }
    # The node's host, the extra name given to `init`, and the name added by this renewal.
    assert names_in(Path("cluster/n3/api.pem")) == ["2001:db8::3", "lb.example", "198.51.100.7"]
    assert {Path("cluster", name).stat().st_mode & 0o777 for name in read_files()} == {0o600}
    for node in ("n1", "n2", "n3"):
        load_and_validate(node)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("node", "options", "next_command"),
    [("n2", [], "move-member"), ("n4.b", ["--new"], "add-member")],
)
def test_a_node_on_a_new_host_gets_all_its_files(capsys, node, options, next_command):
    for path in Path("cluster").glob("*/node.toml"):
        # An operator's own edit, which must survive.
        path.write_text(f'{path.read_text()}\n# edited\n[log]\nlevel = "debug"\n')
    for _ in range(2):  # repeating it is safe
        assert cert_main(["issue", node, "192.0.2.9:9000", *options]) == 0
    command = f"cluster {next_command} {node} --raft 192.0.2.9:9001 --api https://192.0.2.9:9000"
    # The output tells the operator which `shardctl` command to run next.
    assert command in capsys.readouterr().out
    settings = load_and_validate(node)
    assert (settings.api_url, settings.log.level) == ("https://192.0.2.9:9000", "debug")
    assert settings.node.peers[node] == "192.0.2.9:9001"
    assert set(settings.node.peers) == {"n1", "n2", "n3", node}
    assert all(load_and_validate(other).node.peers == settings.node.peers for other in ("n1", "n3"))
    assert names_in(Path("cluster", node, "api.pem")) == ["192.0.2.9", "lb.example"]
    assert read_files()[f"{node}/tokens.toml"] == read_files()["n1/tokens.toml"]


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("renew n1 n33", 2, "has no node 'n33'"),
        ("renew --days 0", 2, "--days must be"),
        ("renew --days 3650", 1, "ca.pem is valid for only 3649 more days"),
        ("renew --dir cluster/n1", 2, "not a folder that init wrote"),
        ("issue n33 b.example", 2, "add --new"),
        ("issue n1 b.example --new", 2, "n1 exists"),
        ("issue ca b.example --new", 2, "cannot be a node's name"),
        ("issue ../n4 b.example --new", 2, "cannot be a node's name"),
        ("issue n2 b$.example", 2, "not a DNS name"),
        ("issue n2 a.example", 1, "n1 uses a.example:7071"),
    ],
)
def test_a_mistyped_command_changes_nothing(capsys, arguments, status, message):
    before = read_files()
    assert run_cert(arguments) == status
    assert message in capsys.readouterr().err
    assert read_files() == before


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("arguments", "damaged_file", "replacement", "message"),
    [
        ("renew", "ca/api-ca.key", None, "api-ca.key is missing"),
        ("issue n4 d.example --new", "ca/ca.key", None, "ca.key is missing"),
        ("renew", "ca/ca.key", "ca/api-ca.key", "openssl failed"),
        ("renew", "n3/ca.pem", "ca/api-ca.pem", "belongs to another cluster"),
        ("renew", "n3/api.pem", "n3/tokens.toml", "is not a certificate"),
        ("renew", "n3/node.toml", "n1/node.toml", "is for n1"),
    ],
)
def test_a_damaged_folder_changes_nothing(capsys, arguments, damaged_file, replacement, message):
    """Without a replacement, the file is deleted."""
    Path("cluster", damaged_file).unlink()
    if replacement:
        shutil.copy(f"cluster/{replacement}", f"cluster/{damaged_file}")
    before = read_files()
    assert run_cert(arguments) == 1
    assert message in capsys.readouterr().err
    assert read_files() == before


@pytest.mark.heavy
@pytest.mark.parametrize("layout", ["quoted key", "section", "windows"])
def test_settings_in_another_layout_are_edited_and_keep_their_comments(layout):
    path = Path("cluster/n3/node.toml")
    before = load_settings(path, {})
    text = f"# ours\n{path.read_text()}"
    if layout == "section":
        peers = "".join(f'{name} = "{raft}" # rack 1\n' for name, raft in before.node.peers.items())
        text = re.sub(r"peers = .*\n", "", text) + f"[node.peers]\n{peers}"
    elif layout == "windows":
        text = "\ufeff" + text.replace("\n", "\r\n")
    else:
        text = text.replace("peers =", '"peers" =')
    path.write_bytes(text.encode())
    assert run_cert("issue n2 b.example") == 0
    after = load_settings(path, {})
    assert after.node.peers == {**before.node.peers, "n2": "b.example:7071"}
    assert (after.api, after.security) == (before.api, before.security)
    assert re.findall("#.*", path.read_text()) == re.findall("#[^\r\n]*", text)


@pytest.mark.heavy
def test_a_kubernetes_folder_is_renewed(capsys):
    shutil.rmtree("cluster")
    assert init.main(["--kubernetes", "shards", "--image", "image:1"]) == 0
    # A Kubernetes folder keeps all certificates in `tls/`. All but those of the CAs are renewed.
    before, names = read_files(), names_in(Path("cluster/tls/api.pem"))
    assert cert_main(["renew"]) == 0
    assert files_changed_since(before) == {
        file for file in before if file.startswith("tls/") and "ca.pem" not in file
    }
    assert names_in(Path("cluster/tls/api.pem")) == names
    assert "kubectl apply -k cluster" in capsys.readouterr().out


def run_script(*nodes):
    """Issue Raft certificates for these nodes in `cluster/certs`. The first run creates a CA."""
    command = [SCRIPT, "cluster/certs", *nodes]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("deleted_files", "node", "message"),
    [
        (["ca.key"], "n1", "ca.key is missing"),
        (["ca.pem"], "n1", "ca.pem is missing"),
        ([], "ca", "is the CA"),  # a node of this name would overwrite the CA's files
    ],
)
def test_the_script_never_replaces_a_ca(deleted_files, node, message):
    assert run_script("n1", "n2").returncode == 0
    verify(Path("cluster/certs/n2.pem"), Path("cluster/certs/ca.pem"))
    for file in deleted_files:
        Path("cluster/certs", file).unlink()
    before = read_files()
    result = run_script(node)
    assert result.returncode == 1
    assert message in result.stderr
    assert read_files() == before
