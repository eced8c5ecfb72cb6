"""Parsing the tokens file, and looking up a credential in the result.

The TOML file maps labels to token hashes in `[tokens]` and lists client certificate names in
`[certificates]`. Each entry has a role and optional limits. A lookup returns the matching entry,
whose `caller` is the authenticated identity.
"""

import contextlib
import json
import os
import tomllib
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.api.auth.permissions import Role
from coordinator.api.auth.tokens import (
    ENTRIES_MAX,
    FILE_BYTES_MAX,
    PREFIX,
    TOKEN_CHARACTERS_MAX,
    TokenEntry,
    TokenFileError,
    generate_token,
    hash_token,
    parse_tokens,
    read_tokens,
)

NOW_MS = 1_800_000_000_000  # 2027-01-15T08:00:00Z
VALID_HASH = hash_token("x").hex()


def parse_errors(text: str) -> list[str]:
    with pytest.raises(TokenFileError) as caught:
        parse_tokens(text)
    return list(caught.value.errors)


def entry_for(token: str, extra_field: str = "") -> str:
    """Return the TOML of an executor's entry for the token."""
    fields = f'role = "executor", sha256 = "{hash_token(token).hex()}"'
    return f"{{ {fields}, {extra_field} }}" if extra_field else f"{{ {fields} }}"


def file_with_field(field: str) -> str:
    """Return a tokens file whose only entry, `a`, has the token "x" and this additional field."""
    return f"[tokens]\na = {entry_for('x', field)}"


def test_token_is_found_by_its_hash():
    first, second = generate_token(), generate_token()
    limit = 'namespaces = ["n*"]'
    store = parse_tokens(f'[tokens]\n"a" = {entry_for(first)}\n"b" = {entry_for(second, limit)}')
    entry = store.find_token(first, NOW_MS)
    assert entry is not None
    assert (entry.caller.label, entry.caller.role) == ("a", Role.EXECUTOR)
    other = store.find_token(second, NOW_MS)
    assert other is not None
    assert other.caller.namespaces.admits("n-1")
    assert not other.caller.namespaces.admits("m")
    for invalid in (first[:-1], first + "x", "", hash_token(first).hex(), f"{PREFIX}{'a' * 43}"):
        assert store.find_token(invalid, NOW_MS) is None


def test_generated_tokens_are_unique_long_and_have_the_prefix():
    tokens = {generate_token() for _ in range(100)}
    assert len(tokens) == 100
    # Secret scanners recognize the prefix. 43 characters of base64 hold 32 random bytes.
    assert all(token.startswith(PREFIX) and len(token) == len(PREFIX) + 43 for token in tokens)


def test_a_token_that_is_too_long_is_rejected_even_if_listed():
    long = "x" * (TOKEN_CHARACTERS_MAX + 1)
    assert parse_tokens(f"[tokens]\na = {entry_for(long)}").find_token(long, NOW_MS) is None


def test_token_expires_at_the_configured_time():
    store = parse_tokens(file_with_field("expires_at = 2027-01-15T08:00:00Z"))
    assert store.find_token("x", NOW_MS - 1) is not None
    assert store.find_token("x", NOW_MS) is None


def test_certificate_must_match_exactly_one_entry():
    store = parse_tokens(
        '[certificates]\n"Router.example" = { role = "router" }\n"b.example" = { role = "viewer" }'
    )
    entry = store.find_certificate(frozenset({"router.example", "else.example"}), NOW_MS)
    assert entry is not None
    assert (entry.caller.label, entry.caller.role) == ("Router.example", Role.ROUTER)
    assert store.find_certificate(frozenset({"router.example", "b.example"}), NOW_MS) is None
    assert store.find_certificate(frozenset({"c.example"}), NOW_MS) is None
    assert store.find_certificate(frozenset(), NOW_MS) is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[tokens]\na = 5", "tokens.a: must be a table, not a number"),
        (f'[tokens]\na = {{ sha256 = "{VALID_HASH}" }}', "tokens.a.role: is missing"),
        ('[tokens]\na = { role = "viewer" }', "tokens.a.sha256: is missing"),
        (f'[tokens]\na = {{ role = "root", sha256 = "{VALID_HASH}" }}', "tokens.a.role: must be '"),
        ('[tokens]\na = { role = "viewer", sha256 = "x" }', "tokens.a.sha256: expected str match"),
        (file_with_field("namespace = []"), "tokens.a.namespace: unknown key; did you mean"),
        (file_with_field('executors = ["*a"]'), "tokens.a.executors"),
        (f'[tokens]\n"a b" = {entry_for("x")}', "tokens.a b: does not match"),
        (
            f"[tokens]\na = {entry_for('x')}\nb = {entry_for('x')}",
            "tokens.b.sha256: is already used by 'a'",
        ),
        (
            file_with_field("expires_at = 2027-01-15T08:00:00"),  # no time zone
            "tokens.a.expires_at: needs",
        ),
        (
            f'[tokens]\na = {{ role = "metrics", sha256 = "{VALID_HASH}", namespaces = ["n"] }}',
            "tokens.a.namespaces: the metrics role cannot be limited",
        ),
        (
            f'[tokens]\na = {{ role = "router", sha256 = "{VALID_HASH}", hosts = ["n"] }}',
            "tokens.a.hosts: applies only to the executor and worker roles, not router",
        ),
        (
            f'[tokens]\na = {entry_for("x")}\n[certificates]\na = {{ role = "viewer" }}',
            "certificates.a: is also the label of a token",
        ),
        (
            "[certificates]\n'A.b' = { role = 'viewer' }\n'a.b' = { role = 'operator' }",
            "certificates.a.b: appears twice",
        ),
        ("[certificates]\na = { role = 'viewer', sha256 = '' }", "certificates.a.sha256: unknown"),
        ("", "is empty"),
        ("# rendered by a tool\n\n", "is empty"),
        (file_with_field("namespaces = []"), "tokens.a.namespaces: is empty"),
        (file_with_field("executors = []"), "tokens.a.executors: is empty"),
        (file_with_field("hosts = []"), "tokens.a.hosts: is empty"),
        (file_with_field('namespaces = ""'), "tokens.a.namespaces: "),
        ("[certificates]\na = { role = 'viewer', namespaces = [] }", "certificates.a.namespaces"),
        ("tokens = []", "tokens: must be a table, not a list"),
    ],
)
def test_each_error_names_its_location(text: str, expected: str):
    """`expected` is only the beginning of the error message."""
    assert any(error.startswith(expected) for error in parse_errors(text)), parse_errors(text)


def test_errors_never_quote_a_secret():
    secret = generate_token()
    for text in (
        f"[tokens]\na = {secret}",
        f'[tokens]\n"{secret}" = {entry_for("x")}',
        f'[tokens]\na = {{ role = "viewer", sha256 = "{secret}" }}',
        f'[tokens]\na = {{ role = "viewer", token = "{secret}" }}',
        f'[tokens]\na = "{secret}"',
    ):
        assert secret not in "".join(parse_errors(text))


def test_too_many_entries_are_rejected():
    lines = [f"a{number} = {entry_for(str(number))}" for number in range(ENTRIES_MAX + 1)]
    assert parse_errors("[tokens]\n" + "\n".join(lines)) == [
        f"tokens: more than {ENTRIES_MAX} entries"
    ]


TOML_VALUES = st.recursive(
    st.one_of(
        st.text(max_size=20).map(json.dumps),
        st.integers().map(str),
        st.sampled_from(["true", "nan", "inf", "1e400", "0001-01-01T00:00:00+14:00", "9" * 5_000]),
        st.sampled_from(["2027-02-30", "9999-12-31T23:59:59-23:59", "07:00:00", "[" * 50]),
    ),
    lambda inner: st.lists(inner, max_size=3).map(lambda items: f"[{', '.join(items)}]"),
    max_leaves=4,
)
FIELDS = ["role", "sha256", "namespaces", "hosts", "requests_per_s", "expires_at", "capacity_max"]


@pytest.mark.heavy
@settings(derandomize=True, max_examples=100, deadline=None)
@given(
    fields=st.dictionaries(st.sampled_from(FIELDS), TOML_VALUES, max_size=7),
    label=st.text(max_size=8),
    starts_valid=st.booleans(),
)
def test_arbitrary_text_parses_or_raises_token_file_error(
    *, fields: dict[str, str], label: str, starts_valid: bool
):
    # An example that starts from a valid entry reaches the later checks.
    valid = {"role": '"executor"', "sha256": f'"{VALID_HASH}"'} if starts_valid else {}
    inline = ", ".join(f"{key} = {value}" for key, value in (valid | fields).items())
    for text in (
        f"[tokens]\n{json.dumps(label)} = {{ {inline} }}",
        inline,
        f"[certificates]\n{inline}",
    ):
        with contextlib.suppress(TokenFileError):
            parse_tokens(text)


def test_deep_nesting_is_rejected():
    assert parse_errors("tokens = " + "[" * 100_000)[0].startswith("is not TOML")


@pytest.mark.parametrize("mode", [0o660, 0o644, 0o602, 0o601])
def test_a_file_may_be_readable_by_its_group_but_allow_no_wider_access(tmp_path: Path, mode: int):
    path = tmp_path / "tokens.toml"
    path.write_text("[tokens]")
    path.chmod(mode)
    with pytest.raises(TokenFileError, match=f"mode {mode:04o}"):
        read_tokens(str(path))
    path.chmod(0o640)
    assert read_tokens(str(path)).labels == frozenset()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")
def test_file_of_another_user_is_rejected(tmp_path: Path):
    path = tmp_path / "tokens.toml"
    path.write_text("")
    path.chmod(0o600)
    os.chown(path, 65534, 65534)
    with pytest.raises(TokenFileError, match="belongs to user 65534"):
        read_tokens(str(path))


def test_missing_oversized_or_binary_file_is_rejected(tmp_path: Path):
    path = tmp_path / "tokens.toml"
    with pytest.raises(TokenFileError, match="cannot be read: No such file"):
        read_tokens(str(path))
    with pytest.raises(TokenFileError, match="cannot be read: Is a directory"):
        read_tokens(str(tmp_path))
    for data, expected in ((b"#" * (FILE_BYTES_MAX + 1), "is larger"), (b"\xff", "is not UTF-8")):
        path.write_bytes(data)
        path.chmod(0o600)
        with pytest.raises(TokenFileError, match=expected):
            read_tokens(str(path))


def test_the_example_file_parses_and_covers_every_role_and_field():
    text = (Path(__file__).parents[3] / "configs" / "tokens.toml").read_text()
    assert parse_tokens(text).labels >= {"orders-fleet", "front-2.example"}
    tables = tomllib.loads(text)
    entries = [*tables["tokens"].values(), *tables["certificates"].values()]
    assert {entry["role"] for entry in entries} == set(Role)
    fields = {field.name for field in msgspec.structs.fields(TokenEntry)}
    assert set().union(*entries) == fields
