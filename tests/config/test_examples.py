"""The files in `configs/` are valid, and `node-1.toml` shows every setting.

A namespace's `policy` in the settings is partial. `merged` applies it to a full `Policy`, and
`contradictions` lists the fields of a policy that conflict with another. `MINIMAL` is the smallest
valid settings file.
"""

import re
import tomllib

import msgspec
import pytest

from coordinator.config.policy import (
    BalancerFields,
    HandoffFields,
    PolicyFields,
    contradictions,
    merged,
)
from coordinator.config.settings import (
    NamespaceSettings,
    Settings,
    load_settings,
    parse_settings,
)
from coordinator.core.model.policy import Policy
from tests.config.parsing import CONFIGS, MINIMAL


@pytest.mark.parametrize("name", ["node-1", "node-2", "node-3", "single-node", "policies"])
def test_every_config_shipped_is_accepted(name: str):
    settings = load_settings(CONFIGS / f"{name}.toml", environ={})
    assert settings.node.name in settings.node.peers


POLICIES = sorted(path.name for path in (CONFIGS / "policies").glob("*.toml"))


@pytest.mark.parametrize("name", POLICIES)
def test_every_example_policy_is_valid_when_appended_to_a_nodes_settings(name: str):
    text = (CONFIGS / "policies" / name).read_text()
    settings = parse_settings((CONFIGS / "node-1.toml").read_text() + text, environ={})
    (namespace,) = tomllib.loads(text)["namespaces"]
    policy = settings.namespaces[namespace].policy
    assert contradictions(merged(Policy(), policy)) == ()
    balancer = tomllib.loads(text)["namespaces"][namespace]["policy"]["balancer"]
    # Each example sets the main tuning fields.
    assert {"smoothing_horizon_s", "start_gap", "stop_gap", "cooldown_s"} <= balancer.keys()
    assert text.count("\n#") > 8, "each example policy has explanatory comments"


def test_there_are_three_example_policies():
    assert POLICIES == ["bursty-functions.toml", "small-tenants.toml", "task-lists.toml"]


def test_the_three_nodes_are_one_cluster_on_different_ports():
    nodes = [load_settings(CONFIGS / f"node-{number}.toml", environ={}) for number in (1, 2, 3)]
    assert {node.node.name for node in nodes} == {"n1", "n2", "n3"}
    assert all(node.node.peers == nodes[0].node.peers for node in nodes)
    assert len({node.api.bind for node in nodes}) == 3
    assert all(set(node.namespaces) == {"tasks", "rooms"} for node in nodes)


def documented_keys() -> set[str]:
    """Return the dotted path of every key in node-1.toml, including commented-out ones."""
    section, keys = "", set()
    for line in (CONFIGS / "node-1.toml").read_text().splitlines():
        if match := re.fullmatch(r"\[([a-z0-9.]+)\]", line):
            section = re.sub(r"^namespaces\.[a-z]+", "namespaces.NAME", match[1])
        elif match := re.match(r"(?:# )?([a-z_]+) = ", line):
            keys.add(f"{section}.{match[1]}")
    return keys


def existing_keys(section: type[msgspec.Struct], prefix: str = "") -> set[str]:
    """Return the dotted path of every setting in this section and its subsections."""
    policy_sections = {"policy": PolicyFields, "balancer": BalancerFields, "handoff": HandoffFields}
    keys: set[str] = set()
    for field in msgspec.structs.fields(section):
        kind = policy_sections.get(field.name, field.type)
        if field.name == "namespaces":
            keys |= existing_keys(NamespaceSettings, "namespaces.NAME.")
        elif isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            keys |= existing_keys(kind, f"{prefix}{field.name}.")
        else:
            keys.add(f"{prefix}{field.name}")
    return keys


def test_every_setting_is_documented_and_every_documented_key_exists():
    # Policy fields are documented in their declarations, so the example need not list them all.
    policy_keys = existing_keys(PolicyFields, "namespaces.NAME.policy.")
    assert documented_keys() | policy_keys == existing_keys(Settings)


def test_the_example_shows_the_default_limits_logging_api_access_and_policy():
    text = (CONFIGS / "node-1.toml").read_text()
    # Uncomment every "# key = value" line.
    uncommented = parse_settings(re.sub(r"^# ([a-z_]+ = )", r"\1", text, flags=re.MULTILINE), {})
    defaults = parse_settings(MINIMAL, environ={})
    assert uncommented.limits == defaults.limits
    assert uncommented.log == defaults.log
    assert uncommented.security.insecure == defaults.security.insecure
    assert uncommented.api.bind == defaults.api.bind
    # The policy of the example namespace "tasks" sets only default values.
    as_shipped = load_settings(CONFIGS / "node-1.toml", environ={})
    assert merged(Policy(), as_shipped.namespaces["tasks"].policy) == Policy()
    # `cooldown_s` is unset by default, so the file shows the value that then takes effect.
    balancer = merged(Policy(), uncommented.namespaces["tasks"].policy).balancer
    assert balancer.cooldown_s == Policy().balancer.effective_cooldown_s


def test_the_example_files_are_plain_toml():
    for path in CONFIGS.glob("*.toml"):
        assert tomllib.loads(path.read_text())
