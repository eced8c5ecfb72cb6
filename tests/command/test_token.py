"""`shard-coordinator token new` creates an API token.

It prints the secret token, and then an *entry*: the line for the nodes' tokens file, which holds
the token's role and limits but not the secret. `find_token(secret, now_ms)` looks a secret up as a
node does.
"""

import errno
import json
import os
import stat
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from coordinator import __main__ as program
from coordinator.api.auth.permissions import Role
from coordinator.api.auth.tokens import PREFIX, parse_tokens, read_tokens
from coordinator.command.token import main

ROOT = Path(__file__).parents[2]
NOW = datetime(2026, 11, 1, tzinfo=UTC)
NOW_MS = int(NOW.timestamp() * 1000)


def create_token(capsys: pytest.CaptureFixture[str], *args: str) -> tuple[str, str]:
    """Run the command, and return the secret token and its entry for the tokens file."""
    assert main(["new", *args], NOW) == 0
    token, entry_line = capsys.readouterr().out.splitlines()
    return token, entry_line


@pytest.mark.parametrize("role", list(Role))
def test_the_entry_authenticates_the_token(capsys: pytest.CaptureFixture[str], role: Role):
    token, entry_line = create_token(capsys, "--role", role.value, "--label", "one")
    assert token.startswith(PREFIX)
    assert token not in entry_line
    entry = parse_tokens(f"[tokens]\n{entry_line}").find_token(token, NOW_MS)
    assert entry is not None
    assert (entry.caller.label, entry.caller.role) == ("one", role)


def test_limits_and_expiry_are_in_the_entry(capsys: pytest.CaptureFixture[str]):
    args = ["--role", "executor", "--label", "a.b@c", "--namespace", "n", "--namespace", "m-*"]
    args += ["--executor", "e-*", "--host", "h", "--requests-per-s", "50", "--days", "1.5"]
    token, entry_line = create_token(capsys, *args)
    token_store = parse_tokens(f"[tokens]\n{entry_line}")
    expires_at_ms = NOW_MS + 36 * 3600 * 1000  # after 1.5 days
    entry = token_store.find_token(token, expires_at_ms - 1000)
    assert entry is not None
    assert token_store.find_token(token, expires_at_ms) is None
    assert entry.requests_per_s == 50
    assert entry.caller.namespaces.patterns == ("n", "m-*")
    assert entry.caller.executors.patterns == ("e-*",)
    assert entry.caller.hosts.patterns == ("h",)


def test_the_token_file_is_private_and_never_overwritten(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
):
    path = tmp_path / "token"
    args = ["new", "--role", "viewer", "--label", "one", "--out", str(path)]
    assert main(args, NOW) == 0
    (entry_line,) = capsys.readouterr().out.splitlines()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    token = path.read_text().strip()
    assert parse_tokens(f"[tokens]\n{entry_line}").find_token(token, NOW_MS) is not None
    assert main(args, NOW) == 1
    assert "cannot be created: File exists" in capsys.readouterr().err
    assert path.read_text().strip() == token


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["--label", "a"], "--role"),
        (["--role", "viewer"], "--label"),
        (["--role", "root", "--label", "a"], "invalid choice"),
        (["--role", "viewer", "--label", "a b"], "does not match"),
        (["--role", "viewer", "--label", 'a" }\n"b'], "does not match"),
        (["--role", "router", "--label", "a", "--host", "h"], "applies only to the executor and"),
        (
            ["--role", "metrics", "--label", "a", "--namespace", "n"],
            "the metrics role cannot be limited",
        ),
        (["--role", "viewer", "--label", "a", "--namespace", "*"], "namespaces"),
        (["--role", "viewer", "--label", "a", "--requests-per-s", "nan"], "requests_per_s"),
    ],
)
def test_an_invalid_entry_is_not_generated(
    capsys: pytest.CaptureFixture[str], args: list[str], expected: str
):
    with pytest.raises(SystemExit) as raised:
        main(["new", *args], NOW)
    assert raised.value.code == 2
    output = capsys.readouterr()
    assert expected in output.err
    assert PREFIX not in output.out


@pytest.mark.heavy
def test_the_token_commands_of_the_deployment_guide_work(tmp_path: Path):
    text = (ROOT / "docs/deployment.md").read_text().split("### Tokens")[1]
    block = text.split("```bash\n")[1].split("```")[0]
    init = "shard-coordinator init n1.example n2.example n3.example >/dev/null\n"
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HOME": str(tmp_path),
        "PYTHONPATH": str(ROOT),
    }
    result = subprocess.run(
        ["/bin/bash", "-euo", "pipefail", "-c", init + block],
        cwd=tmp_path, env=environment, capture_output=True, text=True, check=False, timeout=50,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    # The guide creates the executor token "fleet" for the namespace "orders", on every node.
    secret = (tmp_path / "cluster/clients/fleet.token").read_text().strip()
    assert secret not in result.stdout
    for node in ("n1", "n2", "n3"):
        tokens = read_tokens(str(tmp_path / "cluster" / node / "tokens.toml"))
        caller = tokens.find_token(secret, NOW_MS).caller
        assert (caller.label, caller.role) == ("fleet", Role.EXECUTOR)
        assert caller.namespaces.patterns == ("orders",)


def test_check_validates_the_tokens_file_without_echoing_secrets(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    token, entry_line = create_token(capsys, "--role", "viewer", "--label", "eye")
    tokens, config = tmp_path / "tokens.toml", tmp_path / "n1.toml"
    config.write_text(
        'storage.dir = ""\n[node]\nname = "n1"\npeers = { n1 = "127.0.0.1:7071" }\n'
        f"[security]\ntokens_file = {json.dumps(str(tokens))}\n"
    )
    monkeypatch.setattr(sys, "argv", ["shard-coordinator", "--config", str(config), "--check"])

    def exit_status_of_check(text: str) -> int | str | None:
        tokens.write_text(text)
        tokens.chmod(0o600)
        with pytest.raises(SystemExit) as raised:
            program.main()
        return raised.value.code

    assert exit_status_of_check(f"[tokens]\n{entry_line}\n") == 0
    # The secret itself is pasted where an entry belongs.
    assert exit_status_of_check(f'[tokens]\n{entry_line}\n"spare" = "{token}"\n') == 2
    output = capsys.readouterr().err
    assert "tokens.spare: must be a table" in output
    assert token not in output


@pytest.mark.parametrize("days", ["1e9", "inf", "nan", "0", "-1"])
def test_an_impossible_lifetime_is_a_usage_error(days, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["new", "--label", "a", "--role", "viewer", "--days", days])
    assert "is out of range" in capsys.readouterr().err


CERTIFICATES = '[certificates]\n"a.example" = { role = "router" }\n'
SAMPLE = (ROOT / "configs" / "tokens.toml").read_text()


def add_token(folder, *texts):
    """Write the token files 0, 1 and so on, add a token to them, and return the exit status."""
    paths = [folder / str(number) for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_bytes(text.encode())
        path.chmod(0o640)
    options = ["--role", "viewer", "--label", "new", "--out", str(folder / "secret")]
    return main(["new", *options, "--add-to", *map(str, paths)])


def test_the_entry_is_added_wherever_a_file_has_its_tokens(tmp_path):
    texts = [
        SAMPLE,
        CERTIFICATES,
        f"# see [tokens]\n[tokens]\n{CERTIFICATES}",
        f"\ufeff[ tokens ]  # ours\n{CERTIFICATES}".replace("\n", "\r\n"),
        f"{CERTIFICATES}[tokens]",
        f'[tokens.old]\nrole = "viewer"\nsha256 = "{"0" * 64}"',
    ]
    assert add_token(tmp_path, *texts) == 0
    for number, text in enumerate(texts):
        path = tmp_path / str(number)
        store = read_tokens(str(path))
        assert store.find_token((tmp_path / "secret").read_text().strip(), NOW_MS)
        assert store.labels == parse_tokens(text.lstrip("\ufeff")).labels | {"new"}
        assert stat.S_IMODE(path.stat().st_mode) == 0o640


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (SAMPLE.replace('"wall"', "new"), "already has the label"),
        ("[node]\n", "node: unknown"),
        ("tokens = {}\n", "omit --add-to"),
    ],
    ids=["label", "other_file", "inline_table"],
)
def test_nothing_is_written_if_one_file_cannot_take_the_entry(tmp_path, capsys, text, error):
    with pytest.raises(SystemExit, match="2"):
        add_token(tmp_path, SAMPLE, text)
    assert error in capsys.readouterr().err
    assert [path.read_text() for path in sorted(tmp_path.iterdir())] == [SAMPLE, text]


def test_a_comment_stays_above_its_table(tmp_path):
    commented = f"# for the frontends\n{CERTIFICATES}"
    assert add_token(tmp_path, f"[tokens]\n{commented}") == 0
    assert commented in (tmp_path / "0").read_text()


def test_a_full_disk_keeps_the_file_and_prints_the_entry(tmp_path, capsys, monkeypatch):
    def fail(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    assert add_token(tmp_path, SAMPLE) == 1
    assert (tmp_path / "0").read_text() == SAMPLE
    assert '"new" = {' in capsys.readouterr().err


def test_a_printed_entry_can_be_appended_to_the_sample(capsys):
    token, line = create_token(capsys, "--role", "viewer", "--label", "new")
    assert parse_tokens(SAMPLE + line).find_token(token, NOW_MS)
