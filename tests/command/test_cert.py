"""`shard-coordinator cert` and `configs/certs.sh` issue certificates and never replace a CA."""

import contextlib
import shutil
import subprocess
from pathlib import Path

import pytest

from coordinator.command import init
from coordinator.command.cert import main
from coordinator.config.settings import load_settings
from coordinator.provision.authority import names_in, verify
from coordinator.validation import validate

SCRIPT = Path(__file__).parents[2] / "configs" / "certs.sh"


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """A folder written by `init` for three hosts."""
    out = tmp_path_factory.mktemp("init") / "cluster"
    hosts = ["a.example", "192.0.2.2", "[2001:db8::3]:8000", "--name", "LB.example"]
    assert init.main([*hosts, "--config-dir", ".", "--out", str(out)]) == 0
    return out


@pytest.fixture(autouse=True)
def cluster(written, tmp_path, monkeypatch):
    shutil.copytree(written, tmp_path / "cluster")
    monkeypatch.chdir(tmp_path)


def files():
    paths = (path for path in Path("cluster").rglob("*") if path.is_file())
    return {str(path.relative_to("cluster")): path.read_bytes() for path in paths}


def changed(before):
    return {name for name, content in files().items() if before.get(name) != content}


def valid_settings(node):
    with contextlib.chdir(f"cluster/{node}"):
        settings = load_settings("node.toml", {"SHARD_COORDINATOR__STORAGE__DIR": "journal"})
        assert validate(settings).errors == ()
    return settings


def status_of(arguments):
    try:
        return main(arguments.split())
    except SystemExit as ended:
        return ended.code


@pytest.mark.parametrize("nodes", [[], ["n3"]])
def test_renewal_replaces_only_certificates_and_keys_and_keeps_their_names(nodes):
    before = files()
    assert main(["renew", *nodes, "--name", "198.51.100.7"]) == 0
    assert changed(before) == {
        f"{node}/{stem}.{suffix}"
        for node in nodes or ("n1", "n2", "n3")
        for stem in (node, "api")
        for suffix in ("pem", "key")
    }
    assert names_in(Path("cluster/n3/api.pem")) == ["2001:db8::3", "lb.example", "198.51.100.7"]
    assert {Path("cluster", name).stat().st_mode & 0o777 for name in files()} == {0o600}
    for node in ("n1", "n2", "n3"):
        valid_settings(node)


@pytest.mark.parametrize(
    ("node", "options", "verb"),
    [("n2", [], "move-member"), ("n4.b", ["--new"], "add-member")],
)
def test_a_node_on_a_new_host_gets_all_its_files(capsys, node, options, verb):
    for path in Path("cluster").glob("*/node.toml"):
        path.write_text(f'{path.read_text()}\n# edited\n[log]\nlevel = "debug"\n')
    for _ in range(2):  # repeating it is safe
        assert main(["issue", node, "192.0.2.9:9000", *options]) == 0
    command = f"cluster {verb} {node} --raft 192.0.2.9:9001 --api https://192.0.2.9:9000"
    assert command in capsys.readouterr().out
    settings = valid_settings(node)
    assert (settings.api_url, settings.log.level) == ("https://192.0.2.9:9000", "debug")
    assert settings.node.peers[node] == "192.0.2.9:9001"
    assert set(settings.node.peers) == {"n1", "n2", "n3", node}
    assert all(valid_settings(other).node.peers == settings.node.peers for other in ("n1", "n3"))
    assert names_in(Path("cluster", node, "api.pem")) == ["192.0.2.9", "lb.example"]
    assert files()[f"{node}/tokens.toml"] == files()["n1/tokens.toml"]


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
    before = files()
    assert status_of(arguments) == status
    assert message in capsys.readouterr().err
    assert files() == before


@pytest.mark.parametrize(
    ("arguments", "target", "source", "message"),
    [
        ("renew", "ca/api-ca.key", None, "api-ca.key is missing"),
        ("issue n4 d.example --new", "ca/ca.key", None, "ca.key is missing"),
        ("renew", "ca/ca.key", "ca/api-ca.key", "openssl failed"),
        ("renew", "n3/ca.pem", "ca/api-ca.pem", "belongs to another cluster"),
        ("renew", "n3/api.pem", "n3/tokens.toml", "is not a certificate"),
        ("renew", "n3/node.toml", "n1/node.toml", "is for n1"),
    ],
)
def test_a_damaged_folder_changes_nothing(capsys, arguments, target, source, message):
    Path("cluster", target).unlink()
    if source:
        shutil.copy(f"cluster/{source}", f"cluster/{target}")
    before = files()
    assert status_of(arguments) == 1
    assert message in capsys.readouterr().err
    assert files() == before


def test_settings_in_another_layout_are_not_rewritten(capsys):
    path = Path("cluster/n3/node.toml")
    path.write_text(path.read_text().replace("peers =", '"peers" ='))
    before = files()
    assert status_of("issue n2 b.example") == 1
    assert "write node.peers as one line" in capsys.readouterr().err
    assert files() == before


def test_a_kubernetes_folder_is_renewed(capsys):
    shutil.rmtree("cluster")
    assert init.main(["--kubernetes", "shards", "--image", "image:1"]) == 0
    before, names = files(), names_in(Path("cluster/tls/api.pem"))
    assert main(["renew"]) == 0
    assert changed(before) == {n for n in before if n.startswith("tls/") and "ca.pem" not in n}
    assert names_in(Path("cluster/tls/api.pem")) == names
    assert "kubectl apply -k cluster" in capsys.readouterr().out


@pytest.mark.parametrize("moved", ["ca.key", "ca.pem", None])
def test_the_script_never_replaces_a_ca(moved):
    def script(*nodes):
        command = [SCRIPT, "cluster/certs", *nodes]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    assert script("n1", "n2").returncode == 0
    verify(Path("cluster/certs/n2.pem"), Path("cluster/certs/ca.pem"))
    if moved:
        Path("cluster/certs", moved).unlink()
    before = files()
    result = script("n1" if moved else "ca")
    assert result.returncode == 1
    assert (f"{moved} is missing" if moved else "is the CA") in result.stderr
    assert files() == before
