"""Tests how a node validates its certificate, key and token files, and reports their faults.

`--check`, start-up and reload must judge a file alike, and a refused reload must change nothing.
Each test works in a folder written by `shard-coordinator init`: `n1/` has the node's files, `good/`
an intact copy, `clients/` the clients' tokens, and `other/` the files of an unrelated cluster.
`api.*` and `api-ca.pem` secure the HTTP API, and `n1.*` and `ca.pem` the Raft port. A running node
rereads changed files by itself.

`shardctl cluster check` exits with 1 for a warning, and `--check` with 2 for an error.
"""

import sys
from pathlib import Path

import pytest

from coordinator import __main__ as program
from coordinator.api.auth import credentials
from coordinator.consensus.transport import tls as raft_tls
from coordinator.node import InvalidFilesError, Node
from coordinator.process import Reloader, StartOptions
from coordinator.runtime.expiry import expiry_notices, read_ca_expiries
from coordinator.runtime.systemd import Notifier
from coordinator.validation import validate
from tests.api.nodes import running_nodes
from tests.system.secured import run_coordinator_command
from tests.validation.node_files import (
    CONFIG,
    NODE,
    add_to_every_token,
    copy_from_other_cluster,
    read_settings,
    read_text,
    reissue_api_certificate,
    reissue_raft_certificate,
    replace_in_file,
    reported_faults,
    restore_good_files,
    run_cluster_check,
    running_leader,
    write_node_file,
)
from tests.waiting import until

DAY_S = 86_400


@pytest.fixture
def run_check_option(monkeypatch, capsys):
    """A function that runs `--check` and returns the exit status and stderr."""

    def run_check_option():
        monkeypatch.setattr(sys, "argv", ["shard-coordinator", "--config", str(CONFIG), "--check"])
        monkeypatch.setattr("coordinator.command.serve.set_up_logs", lambda *_: None)
        with pytest.raises(SystemExit) as raised:
            program.main()
        return raised.value.code, capsys.readouterr().err

    return run_check_option


# Each table maps a case to a function that damages the files, and to the expected message. With
# these files, a node does not start.
PREVENT_START = {
    "zero-byte tokens": (lambda: write_node_file("tokens.toml", ""), "tokens.toml: is empty"),
    "no tokens file": ((NODE / "tokens.toml").unlink, "tokens.toml cannot be read"),
    "tokens for no namespace": (
        lambda: add_to_every_token("namespaces = []"),
        "namespaces: is empty",
    ),
    "zero-byte API certificate": (
        lambda: write_node_file("api.pem", ""),
        "api.pem with n1/api.key",
    ),
    "foreign API key": (lambda: copy_from_other_cluster("api.key"), "key values mismatch"),
    "zero-byte API CA": (lambda: write_node_file("api-ca.pem", ""), "must contain a CA"),
    "no Raft key": ((NODE / "n1.key").unlink, "n1.key: No such file"),
    "zero-byte Raft CA": (lambda: write_node_file("ca.pem", ""), "must contain the CA"),
    "foreign Raft certificate": (
        lambda: copy_from_other_cluster("n1.key", "n1.pem"),
        "failed verification",
    ),
    "expired Raft certificate": (lambda: reissue_raft_certificate("n1", days=-1), "has expired"),
    "Raft certificate of n2": (lambda: reissue_raft_certificate("n2", days=1), "is for n2"),
}
# With these, a node starts and votes but reports that it cannot serve clients.
PREVENT_SERVING = {
    "no tokens": (lambda: write_node_file("tokens.toml", "[tokens]\n"), "has no unexpired entry"),
    "expired tokens": (
        lambda: add_to_every_token("expires_at = 2020-01-01T00:00:00Z"),
        "no unexpired entry",
    ),
    "expired API certificate": (
        lambda: reissue_api_certificate("localhost", days=-1),
        "has expired",
    ),
    "wrong host": (
        lambda: reissue_api_certificate("n2.example", days=1),
        "not valid for 'localhost'",
    ),
    "client certificate": (
        lambda: reissue_api_certificate("localhost", days=1, usage="clientAuth"),
        "certificate purpose",
    ),
    "foreign API certificate": (
        lambda: copy_from_other_cluster("api.key", "api.pem"),
        "must contain its CA",
    ),
    "foreign API CA": (lambda: copy_from_other_cluster("api-ca.pem"), "must contain its CA"),
}
# These are valid at a start, but a reload refuses to drop the CA in use in one step.
CA_CHANGES = {
    "API": (
        lambda: copy_from_other_cluster("api-ca.pem", "api.key", "api.pem"),
        "api-ca.pem lacks the CA",
    ),
    "Raft": (lambda: copy_from_other_cluster("ca.pem", "n1.key", "n1.pem"), "/ca.pem lacks the CA"),
}


def for_each_case(table):
    return pytest.mark.parametrize(("damage_files", "message"), table.values(), ids=table)


@pytest.mark.heavy
@for_each_case(PREVENT_START | PREVENT_SERVING)
def test_check_names_the_fault(run_check_option, damage_files, message):
    assert run_check_option() == (0, "")
    damage_files()
    status, output = run_check_option()
    assert status == 2
    assert message in output


def test_check_reports_all_files_at_once(run_check_option):
    for name in ("n1.key", "api.key", "tokens.toml"):
        (NODE / name).unlink()
    Path("journal").write_text("")  # a file where storage.dir needs a folder
    _, output = run_check_option()
    lines = output.splitlines()
    for name in ("n1.key", "api.key", "tokens.toml", "storage.dir"):
        assert any(name in line for line in lines)


@for_each_case(PREVENT_START)
async def test_a_node_does_not_start_with_an_unusable_file(damage_files, message):
    damage_files()
    with pytest.raises(InvalidFilesError, match=message):
        Node(read_settings())
    # The node failed before it created its journal.
    assert not (NODE.parent / "journal").exists()


@pytest.mark.long
@pytest.mark.parametrize("name", ["n1.key", "api.key", "tokens.toml"])
def test_a_missing_file_exits_with_the_status_that_systemd_does_not_retry(name):
    (NODE / name).unlink()
    result = run_coordinator_command("--config", str(CONFIG))
    assert result.returncode == 2
    assert name in result.stderr


@pytest.mark.heavy
@for_each_case(PREVENT_SERVING)
async def test_a_node_that_can_still_vote_starts_and_reports_its_fault(
    damage_files, message, caplog
):
    damage_files()
    async with running_nodes(read_settings()) as (node,):
        assert message in reported_faults(node)
        assert "credentials_unusable" in caplog.text
        restore_good_files()
        await until(lambda: not reported_faults(node))


@pytest.mark.long
async def test_a_refused_reload_keeps_serving_and_shows_in_cluster_check():
    async with running_leader() as node:
        for name, (damage_files, message) in (PREVENT_START | PREVENT_SERVING | CA_CHANGES).items():
            damage_files()
            await until(lambda message=message: message in reported_faults(node))
            result = await run_cluster_check(node)  # a new connection, with the old token and CA
            assert result.status == 1, name
            assert "n1: reload refused: " in result.out
            assert message in result.out
            restore_good_files()
            await until(lambda: not reported_faults(node))
        assert (await run_cluster_check(node)).status == 0


async def test_ending_certificates_are_named_without_failing_the_check():
    reissue_raft_certificate("n1", days=1)
    reissue_api_certificate("localhost", days=6)
    async with running_leader() as node:
        result = await run_cluster_check(node)
        assert result.status == 0
        assert "the Raft certificate n1/n1.pem expires on" in result.out
        assert "the API certificate n1/api.pem expires on" in result.out
        restore_good_files()
        await until(lambda: not node.store.stats.ending_certificates())


def test_a_ca_is_named_during_its_last_week():
    (expiry,) = read_ca_expiries("n1/ca.pem", "n1/n1.pem", "")
    (notice,) = expiry_notices([expiry], expiry.at_s - 6 * DAY_S)
    assert notice.startswith("a CA certificate in n1/ca.pem expires on")
    assert expiry_notices([expiry], expiry.at_s - 8 * DAY_S) == []
    assert expiry_notices([expiry], expiry.at_s + 1) == []


async def test_both_cas_can_be_replaced_by_trusting_old_and_new_and_then_only_the_new(caplog):
    async with running_nodes(read_settings()) as (node,):
        for is_old_trusted in (True, False):
            caplog.clear()
            copy_from_other_cluster("api.key", "api.pem", "n1.key", "n1.pem")
            for name in ("ca.pem", "api-ca.pem"):
                old = read_text("good", name) if is_old_trusted else ""
                write_node_file(name, old + read_text("other", name))
            with caplog.at_level("INFO"):
                await until(lambda: caplog.text.count("certificates_read") >= 2)  # API and Raft
            await until(lambda: not reported_faults(node))


async def test_a_certificate_for_a_proxys_host_name_can_be_renewed_unless_the_new_one_has_expired():
    """A reload accepts a fault that the file in use has too, here a wrong host, but no new one."""
    reissue_api_certificate("proxy.example", days=1)
    async with running_nodes(read_settings()) as (node,):
        reissue_api_certificate("proxy.example", days=30)
        # More than a day of validity shows that the 30-day certificate is in use.
        await until(lambda: node.store.stats.api_certificate_left_s() > DAY_S)
        reissue_api_certificate("proxy.example", days=-1)
        await until(
            lambda: "reload refused: n1/api.pem: certificate has expired" in reported_faults(node)
        )
        assert node.store.stats.api_certificate_left_s() > DAY_S


async def test_an_expired_certificate_can_be_replaced_together_with_its_ca():
    """This is an exception to `CA_CHANGES`: no client accepts the old certificate anyway."""
    reissue_api_certificate("localhost", days=-1)
    async with running_nodes(read_settings()) as (node,):
        assert "has expired" in reported_faults(node)
        copy_from_other_cluster("api-ca.pem", "api.key", "api.pem")
        await until(lambda: not reported_faults(node))


async def test_a_certificate_that_the_system_trusts_is_not_replaced_by_a_private_one(monkeypatch):
    """A reload refuses it, as clients of the system's CAs would fail. A start accepts it."""
    monkeypatch.setenv("SSL_CERT_FILE", "clients/api-ca.pem")
    replace_in_file(CONFIG, 'api_ca = "n1/api-ca.pem"', "")
    async with running_nodes(read_settings()) as (node,):
        copy_from_other_cluster("api.key", "api.pem")
        await until(
            lambda: "the system's CAs trust the certificate in use" in reported_faults(node)
        )
    assert not validate(read_settings()).errors


async def test_refused_files_are_read_again_although_they_look_unchanged(monkeypatch):
    # A node detects changed files by their stamps. Make those constant, so that only the retry
    # timer can notice a repair.
    for module in (credentials, raft_tls):
        monkeypatch.setattr(module, "RETRY_REFUSED_S", 0.05)
        monkeypatch.setattr(module, "file_stamp", lambda _: None)
    monkeypatch.setattr(credentials, "stamps", lambda _: None)
    async with running_nodes(read_settings()) as (node,):
        for name in ("tokens.toml", "api.pem", "n1.pem"):
            write_node_file(name, "")
        node.reload()
        await until(lambda: reported_faults(node).count("reload refused") == 3)
        restore_good_files()
        await until(lambda: not reported_faults(node))


@pytest.mark.long
async def test_settings_that_would_not_start_are_refused_by_a_reload(monkeypatch):
    # An accepted reload applies the log level, so this list shows which reloads were accepted.
    applied_levels = []
    monkeypatch.setattr(
        "coordinator.process.set_up_logs", lambda level, *_: applied_levels.append(level)
    )
    async with running_leader() as node:
        reloader = Reloader(
            node, StartOptions(settings=node.settings, load=read_settings), Notifier({})
        )
        for old, new, message in (
            ("[api]", "[apy]", "apy: unknown key"),
            ("n1/n1.key", "n1/n2.key", "n2.key: No such file"),
            ("https://localhost", "https://n1.example", "not valid for 'n1.example'"),
        ):
            replace_in_file(CONFIG, old, new)
            await reloader.reload()
            result = await run_cluster_check(node)
            assert (result.status, applied_levels) == (1, [])
            assert message in result.out
            restore_good_files()
        await reloader.reload()
        assert ((await run_cluster_check(node)).status, applied_levels) == (0, ["info"])


@pytest.mark.long
async def test_check_compares_the_settings_with_the_journal_of_a_running_node(run_check_option):
    async with running_leader():
        assert run_check_option() == (0, "")
        # A peer that the journal does not list as a member is only a warning.
        replace_in_file(CONFIG, "peers = {", 'peers = { n2 = "localhost:1",')
        status, output = run_check_option()
        assert status == 0
        assert "warning: node.peers lists nodes that are not members: n2" in output
    # Another node name is an error, even with a certificate for that name.
    replace_in_file(CONFIG, 'name = "n1"', 'name = "n2"')
    reissue_raft_certificate("n2", days=1)
    status, output = run_check_option()
    assert status == 2
    assert "belongs to node 'n1', not 'n2'" in output
