"""Settings and token files are accepted as editors, templates and copy-and-paste produce them.

Harmless variations, such as line endings, letter case and quoted numbers, give the same settings.
Other mistakes give an error that names the cause. `parse_settings` takes TOML text and the
environment variables that override it.
"""

from operator import attrgetter
from pathlib import Path

import msgspec
import pytest

from coordinator.api.auth.tokens import TokenFileError, parse_tokens, read_tokens
from coordinator.config.environment import misspelled_variables
from coordinator.config.policy import PolicyFields
from coordinator.config.settings import SettingsError, load_settings, parse_settings
from shard_coordinator.cli.commands.namespaces import parse_policy
from tests.config.parsing import CONFIGS

NODE = 'storage.dir = ""\n[node]\nname = "n"\npeers = { n = "127.0.0.1:7071" }\n'
# Ends inside the policy of the namespace "a", to which tests append keys.
POLICY = '[namespaces.a]\nkind = "open"\n[namespaces.a.policy]\n'


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("bom", ["", "\ufeff"])
def test_line_endings_and_byte_order_mark_do_not_matter(tmp_path, newline, bom):
    original, saved = CONFIGS / "node-1.toml", tmp_path / "node.toml"
    saved.write_text(bom + original.read_text(), encoding="utf-8", newline=newline)
    assert load_settings(saved, environ={}) == load_settings(original, environ={})
    tokens = (CONFIGS / "tokens.toml").read_text()
    saved.write_text(bom + tokens, encoding="utf-8", newline=newline)
    saved.chmod(0o600)
    assert vars(read_tokens(str(saved))) == vars(parse_tokens(tokens))


def test_choices_ignore_case_and_numbers_may_be_quoted():
    text = NODE + '[log]\nlevel = "DEBUG"\n' + POLICY + 'lease_ttl_s = "12.5"'
    settings = parse_settings(text, {"SHARD_COORDINATOR__LOG__FORMAT": "JSON"})
    assert (settings.log.level, settings.log.format) == ("debug", "json")
    assert settings.namespaces["a"].policy.lease_ttl_s == 12.5


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[log]\nformat = "xml"', "log.format: must be 'text' or 'json', not 'xml'"),
        (POLICY + 'mass_failure_hold_s = "never"', "a number or 'forever', not 'never'"),
        (POLICY + 'lease_ttl_s = "12,5"', "lease_ttl_s: must be seconds or a duration"),
        (POLICY + 'lease_ttl_s = "1m30"', "must be seconds or a duration"),
        (POLICY + 'lease_ttl_s = "2h"', "<= 3600"),
        ('[limits]\nsuspects_per_s = "1m"', "expected float"),
        ("[security]\ninsecure = True", "put text in double quotes"),
        (POLICY + "lease_ttl_s = 20s", "put text in double quotes"),
        ("[log]\nlevel = INFO", "put text in double quotes"),
        ('[limits]\nconnections = "0"', "limits.connections: expected int"),
        ('[limits]\nconnections = "1.000"', "limits.connections: expected int"),
        ('[security]\ninsecure = "2"', "security.insecure: expected bool"),
        ('raft_bind =\u00a0"a:1"', "(at line 5, column 12); unexpected no-break space"),
        ("raft_bind = \u201ca:1\u201d", "unexpected left double quotation mark"),
        ("```\n", "remove the Markdown code fence"),
        pytest.param("a = " + "[" * 5000, "is not TOML", id="deep nesting"),
        pytest.param("a = " + "9" * 5000, "is not TOML", id="huge number"),
    ],
)
def test_errors_name_the_cause(text, message):
    with pytest.raises(SettingsError) as raised:
        parse_settings(NODE + text, environ={})
    assert message in str(raised.value)


@pytest.mark.parametrize(
    "text", ["shc_x", "[shc_x]\n[shc_x]", "a = {shc_x = 1, shc_x = 2}", "shc_x = {}\nshc_x.a = 1"]
)
def test_syntax_errors_do_not_quote_a_misplaced_secret(text):
    """Secret tokens begin with "shc_"."""
    with pytest.raises(TokenFileError, match=r"is not TOML.*line") as raised:
        parse_tokens(text + "\n")
    assert "shc_x" not in str(raised.value)


@pytest.mark.parametrize(
    ("path", "in_toml", "value"),
    [
        ("lease_ttl_s", '"20s"', 20),
        ("lease_ttl_s", '"1m30s"', 90),
        ("heartbeat_interval_s", '"500 ms"', 0.5),
        ("heartbeat_interval_s", '"500000\N{MICRO SIGN}s"', 0.5),
        ("balancer.cooldown_s", '"1h30m"', 5400),
        ("mass_failure_hold_s", '"2 minutes"', 120),
        ("mass_failure_hold_s", '"Forever"', "forever"),
        ("balancer.mode", '"Dry-Run"', "dry_run"),
        ("balancer.mode", "false", "off"),
        ("handoff.warmup", '"True"', True),
        ("handoff.warmup", "1", True),
        ("handoff.warmup", '"no"', False),
    ],
)
def test_toml_environment_and_flags_read_a_value_alike(path, in_toml, value):
    text = in_toml.strip('"')  # variables and flags need no quotes
    variable = f"SHARD_COORDINATOR__NAMESPACES__A__POLICY__{path.replace('.', '__').upper()}"
    from_file = parse_settings(f"{NODE}{POLICY}{path} = {in_toml}", environ={})
    from_variable = parse_settings(NODE + POLICY, environ={variable: text})
    from_shardctl_set = msgspec.convert(parse_policy((f"{path}={text}",)), PolicyFields)
    get_field = attrgetter(path)
    assert get_field(from_file.namespaces["a"].policy) == value
    assert get_field(from_variable.namespaces["a"].policy) == value
    assert get_field(from_shardctl_set) == value


def test_warn_is_accepted_as_the_log_level_warning():
    assert parse_settings(NODE + '[log]\nlevel = "WARN"', environ={}).log.level == "warning"


def test_a_node_name_may_look_like_a_number():
    text = 'storage.dir = ""\nnode = {name = 1, peers = {1 = "[::1]:1", "1.10" = "[::1]:2"}}'
    assert parse_settings(text, environ={}).node.name == "1"
    assert parse_settings(text, {"SHARD_COORDINATOR__NODE__NAME": "1.10"}).node.name == "1.10"


def test_a_tilde_is_the_home_folder_unless_a_journal_is_already_there(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.chdir(tmp_path)
    text = NODE.replace('""', '"~/sc"') + '[security]\ntokens_file = "~/t"'
    settings = parse_settings(text, environ={})
    assert (settings.storage.dir, settings.security.tokens_file) == ("/home/me/sc", "/home/me/t")
    # A folder literally named "~" may hold an existing journal, which must stay in use.
    Path("~/sc").mkdir(parents=True)
    assert parse_settings(text, environ={}).storage.dir == "~/sc"


@pytest.mark.parametrize(
    "path",
    ["LOG__LEVEL", "NODE__RAFT_BIND", "NODE__PEERS__N1", "NAMESPACES__A_B__POLICY__BALANCER__MODE"],
)
def test_a_variable_with_single_underscores_is_matched_to_its_setting(path):
    right = f"SHARD_COORDINATOR__{path}"
    wrong = right.replace("__", "_")
    # Kubernetes sets SHARD_COORDINATOR_PORT, which matches no setting and must not be reported.
    assert misspelled_variables([wrong, right, "SHARD_COORDINATOR_PORT"]) == {wrong: right}


POOL = '[[namespaces.a.policy.pools]]\nname = "eu"\n'


def test_pools_accept_the_spellings_of_other_settings():
    loose = 'keys = [7, "a"]\nprefixes = "eu/"\nlabels = { tier = 1 }\nwhen_empty = "Anywhere"'
    exact = 'keys = ["7", "a"]\nprefixes = ["eu/"]\nlabels.tier = "1"\nwhen_empty = "anywhere"'
    first, second = (
        parse_settings(NODE + POLICY + POOL + text, environ={}) for text in (loose, exact)
    )
    assert first == second
    assert first.namespaces["a"].policy.pools[0].keys == ("7", "a")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            POOL + 'prefix = "a"\nzones = ["z"]',
            "pools[0].prefix: unknown key; did you mean prefixes",
        ),
        (POOL + 'when_empty = "never"', "pools[0].when_empty: must be 'wait' or 'anywhere'"),
        (POOL + 'keys = ["a"]\nlabels = { gpu = true }', "pools[0].labels.gpu: expected str"),
        (POOL + 'prefixes = ["eu/*"]\nzones = ["z"]', "remove the *"),
        ("[[namespaces.a.policy.pools]]", "pools[0].name: is missing"),
        ("[namespaces.a.policy.pools.eu]", "start each one with [[namespaces.a.policy.pools]]"),
    ],
)
def test_errors_in_pools_name_the_field(text, message):
    with pytest.raises(SettingsError) as raised:
        parse_settings(NODE + POLICY + text, environ={})
    assert message in str(raised.value)
