"""`shardctl` takes its options from flags, then from the environment, then from a profile.

A *profile* is a named set of default options in `config.toml`. `run_shardctl` runs `shardctl` in
this process, and returns its exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and
stderr (`err`).

`cluster` is a real node that the tests share, and `namespace` is the test's own namespace on it.
"""

import asyncio

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.client.cli.running import shardctl_at
from tests.client.cli_run import run_shardctl
from tests.client.scripted import problem, scripted_server


@pytest.fixture
def write_config(tmp_path, monkeypatch):
    """A function that writes the profile file."""
    monkeypatch.setenv("SHARDCTL_CONFIG_DIR", str(tmp_path))
    monkeypatch.delenv("SHARDCTL_PROFILE", raising=False)

    def write(text):
        (tmp_path / "config.toml").write_text(text)
        return tmp_path

    return write


TWO_PROFILES = """
[profiles.prod]
endpoints = ["http://10.0.0.1:7070", "http://10.0.0.2:7070"]
namespace = "orders"
[profiles.here]
endpoints = "http://127.0.0.1:7070"
output = "json"
"""


def resolved_settings(*arguments):
    """Return the (value, origin) of each setting that `shardctl` would use with these options."""
    result = run_shardctl("-o", "json", *arguments, "profile", "show", "--origin")
    return {name: (row["value"], row["origin"]) for name, row in result.json.items()}


def test_precedence_of_flag_environment_and_profile(write_config, monkeypatch):
    write_config(TWO_PROFILES)
    assert resolved_settings()["namespace"] == (None, "default")
    resolved = resolved_settings("--profile", "prod")
    assert resolved["endpoints"] == ("http://10.0.0.1:7070,http://10.0.0.2:7070", "profile")
    assert resolved["namespace"] == ("orders", "profile")
    assert resolved["profile"] == ("prod", "flag")
    monkeypatch.setenv("SHARDCTL_NAMESPACE", "mail")
    assert resolved_settings("--profile", "prod")["namespace"] == ("mail", "environment")
    assert resolved_settings("--profile", "prod", "-n", "x")["namespace"] == ("x", "flag")
    monkeypatch.setenv("SHARDCTL_PROFILE", "here")
    assert resolved_settings()["endpoints"] == ("http://127.0.0.1:7070", "profile")


def test_profile_selection_persists(write_config):
    write_config(TWO_PROFILES)
    listed = run_shardctl("profile", "list")
    assert listed.rows == [
        ["PROFILE", "ENDPOINTS"],
        ["here", "http://127.0.0.1:7070"],
        ["prod", "http://10.0.0.1:7070,http://10.0.0.2:7070"],
    ]
    assert run_shardctl("profile", "use", "prod").status == 0
    assert resolved_settings()["namespace"] == ("orders", "profile")
    assert run_shardctl("profile", "list").rows[-1][:2] == ["*", "prod"]  # the current one
    plain = run_shardctl("profile", "show")
    assert ["namespace", "orders"] in plain.rows
    assert run_shardctl("profile", "use", "-").status == 0  # selects none
    assert resolved_settings()["namespace"] == (None, "default")
    assert run_shardctl("profile", "use", "nothing").status == cli_errors.USAGE


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[profiles.prod]\ncolour = 'red'", "unknown key 'colour'; valid keys: "),
        ("[profiles.prod]\nprofile = 'x'", "unknown key 'profile'"),
        ("[profiles.prod.namespace]", "namespace must not be a table"),
        ("endpoints = 'x'", "only [profiles.NAME] tables"),
        ("[profiles]\nprod = 1", "only [profiles.NAME] tables"),
        ("[profiles.prod", "cannot read"),
        ("# " + "x" * 70_000, "is longer than"),
        ("[profiles.other]", "there is no profile 'prod'"),
    ],
)
def test_invalid_profile_file_gives_a_one_line_error(write_config, text, message):
    write_config(text)
    result = run_shardctl("--profile", "prod", "profile", "show")
    assert result.status == cli_errors.USAGE
    assert message in result.err
    assert result.err.count("\n") == 1


@pytest.mark.usefixtures("write_config")
def test_without_a_file_there_is_no_profile():
    assert run_shardctl("profile", "list").out == ""
    assert run_shardctl("--profile", "prod", "profile", "list").status == cli_errors.USAGE


@pytest.mark.parametrize(
    ("variable", "folder"), [("XDG_CONFIG_HOME", "shardctl"), ("HOME", ".config/shardctl")]
)
def test_the_profile_file_is_found_in_the_xdg_or_home_folder(
    monkeypatch, tmp_path, variable, folder
):
    for name in ("SHARDCTL_CONFIG_DIR", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv(variable, str(tmp_path))
    assert run_shardctl("profile", "list").out == ""
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "config.toml").write_text(TWO_PROFILES)
    assert resolved_settings("--profile", "prod")["namespace"] == ("orders", "profile")


def test_profile_files_may_have_a_byte_order_mark(write_config):
    directory = write_config("\ufeff" + TWO_PROFILES.replace("\n", "\r\n"))
    # The file "current" names the selected profile.
    (directory / "current").write_text("prod\r\n", encoding="utf-8-sig")
    assert resolved_settings()["namespace"] == ("orders", "profile")
    (directory / "config.toml").write_text(TWO_PROFILES, encoding="utf-16")
    assert "save the file as UTF-8" in run_shardctl("profile", "show").err


def test_profile_values_are_read_like_flags(write_config, monkeypatch):
    monkeypatch.setenv("HOME", "/home/ops")
    write_config("""
        [profiles.a]
        token_file = "~/t"
        no_header = false
        request_timeout = 2
        [profiles.b]
        endpoints = 7070
        [profiles.c]
        no_header = true
    """)
    resolved = resolved_settings("--profile", "a")
    assert resolved["token_file"] == ("/home/ops/t", "profile")
    assert resolved["no_header"] == (False, "profile")
    assert resolved["request_timeout"] == (2.0, "profile")
    assert resolved_settings("--profile", "c")["no_header"] == (True, "profile")
    # A number is accepted where the flag takes text.
    assert ["b", "7070"] in run_shardctl("profile", "list").rows


def test_a_profile_file_may_vary_in_harmless_ways(write_config):
    # A byte order mark, CR line ends, a dash in a key, and other capitalisation.
    text = '\ufeff[profiles.a]\rrequest-timeout = "1m"\rno_header = "True"\routput = "JSON"'
    write_config(text)
    result = run_shardctl("profile", "show", "--profile", "a").json
    assert (result["request_timeout"]["value"], result["no_header"]["value"]) == (60, True)


@pytest.mark.asyncio(loop_scope="session")
async def test_the_environment_supplies_defaults_for_flags(
    cluster, namespace, monkeypatch, tmp_path
):
    token = tmp_path / "token"
    token.write_text("secret\n")
    token.chmod(0o600)
    monkeypatch.setenv("SHARDCTL_ENDPOINTS", f" {cluster.endpoints[0]} ,")
    monkeypatch.setenv("SHARDCTL_NAMESPACE", namespace)
    monkeypatch.setenv("SHARDCTL_TOKEN_FILE", str(token))
    settings = await asyncio.to_thread(resolved_settings)
    assert settings["token_file"] == (str(token), "environment")
    assert (await asyncio.to_thread(run_shardctl, "shard", "list")).status == 0
    other = await asyncio.to_thread(run_shardctl, "shard", "list", "-n", "other")
    assert other.status == cli_errors.NOT_FOUND


async def test_the_token_from_the_token_file_is_sent(tmp_path):
    """The stub server refuses the request with 403, and the error must not reveal the token."""
    token = tmp_path / "token"
    token.write_text("secret\n")
    token.chmod(0o600)
    async with scripted_server(problem(403, "forbidden")) as node:
        result = await shardctl_at(node.url, f"--token-file {token} namespace list")
    assert node.received_headers("Authorization") == ["Bearer secret"]
    assert result.status == cli_errors.REFUSED
    assert "secret" not in result.err
