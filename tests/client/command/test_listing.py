"""`--shards-from` reads keys and versions, and rejects output that is something else."""

import pytest

from shard_coordinator.command.listing import ListingCommand, parse_output

QUERY = 'mysql -e "SELECT t.id FROM tenants t"'


@pytest.mark.parametrize(
    ("output", "rows"),
    [
        (b"a|1\nb,2\nc 3\n-\n", dict.fromkeys(["a|1", "b,2", "c 3", "-"])),
        (
            b"a\t2026-01-01 10:00\r\nb \tx\ty\n c\t\n",
            {"a": "2026-01-01 10:00", "b": "x\ty", "c": None},
        ),
        (b"name\nNULL\nnull\n\\N\n", {"name": None, None: None}),
        (b"a\t1\n\t2\n", {"a": "1", None: "2"}),
        (b"  \t2\r\na\t1\r\n\t\r\n", {None: "2", "a": "1"}),
        (b"\tid\n\t--\na\t\n", {None: "--", "a": None}),
        ("\t2\na\t\n".encode("utf-8-sig"), {None: "2", "a": None}),
        (b"a\n\tb\n", {"a": None, "b": None}),
        (b"a\t1\n\tb\t2\n", {"a": "1", "b": "2"}),
        (b"\ta\n", {"a": None}),
        (b"\ta\n\t\tb\t2\n\n", {"a": None, "b": "2"}),
        ("é\r\n".encode("utf-16"), {"é": None}),
    ],
)
def test_lines_are_keys_with_optional_versions(output, rows):
    assert dict(parse_output(output, QUERY)) == rows


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        (b" slug\n------\n a\n", "'------'"),
        (b"+----+\n| id |\n+----+\n", "printed a table"),
        ("┌────┐\n│ id │\n".encode(), "printed a table"),
        (b"slug\na\n(1 row)\n", "1 row"),
        (b"id\n1\n", "'id'"),
        (b"a\n\xe9\n", "line 2 .* UTF-8"),
    ],
)
def test_other_output_is_an_error_that_names_the_cause(output, cause):
    with pytest.raises(ValueError, match=cause):
        parse_output(output, QUERY)


def test_a_line_that_may_be_an_indented_key_is_named(caplog):
    parse_output(b"a\n\tb\n\t\n", QUERY)
    assert not caplog.text
    parse_output(b"a\t1\n\n\tb\n", QUERY)
    assert "line 3 of --shards-from has no key" in caplog.text


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_key_with_a_byte_order_mark_is_skipped_and_the_others_run(encoding, caplog):
    joined = "a\r\n\r\n".encode(encoding) + "b\r\nc\r\n".encode(encoding)
    assert [key for key, _ in parse_output(joined, QUERY)] == ["a", None, "c"]
    assert "line 3 of --shards-from begins with a byte order mark" in caplog.text


@pytest.mark.parametrize("rest", ["", "a\n"])
async def test_a_pipeline_that_fails_halfway_removes_no_key(tmp_path, monkeypatch, rest):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "keys").write_text("a\nb\n")
    command = ListingCommand("(cat keys; test ! -e broken) | sort # a comment")
    assert len(await command()) == 2
    (tmp_path / "broken").touch()
    (tmp_path / "keys").write_text(rest)
    with pytest.raises(ChildProcessError, match="pipeline"):
        await command()


@pytest.mark.parametrize("text", ["yes a | head -1", "(echo a; false) | cat", "false || echo a"])
async def test_a_pipeline_whose_stage_always_fails_still_lists_keys(text):
    assert await ListingCommand(text)() == [("a", None)]


@pytest.fixture
def read(tmp_path, monkeypatch):
    """Return a function that reads a pipeline whose first stage prints keys and has a status."""
    monkeypatch.chdir(tmp_path)
    command = ListingCommand("sh stage | sort")

    async def read_keys(keys, status):
        (tmp_path / "stage").write_text(f"printf '%s\\n' {' '.join(keys)}; exit {status}")
        try:
            return "".join(key for key, _ in await command())
        except ChildProcessError:
            return None

    return read_keys


@pytest.mark.parametrize(
    "reads",
    [
        [("abc", 2, "abc"), ("bc", 2, "bc"), ("bcd", 2, "bcd"), ("", 2, "")],
        [("abc", 1, "abc"), ("a", 2, None), ("ab", 1, "ab")],
        [("abc", 0, "abc"), ("abc", 2, "abc"), ("a", 2, None), ("a", 2, None)],
        [("", 2, None), ("", 2, None), ("a", 2, "a"), ("ab", 0, "ab"), ("a", 2, None)],
        [("ab", 0, "ab"), ("bc", 2, None), ("bc", 2, "abc"), ("bc", 2, None), ("bc", 0, "bc")],
    ],
    ids=["always", "another status", "begins to fail", "starts in an outage", "additions"],
)
async def test_only_an_unusual_failure_holds_removals(read, reads):
    assert [(keys, status, await read(keys, status)) for keys, status, _ in reads] == reads


@pytest.mark.parametrize(
    ("keys", "hint"),
    [
        (["a|1", "b|2"], "put a tab"),
        (["a,1", "b,2"], "put a tab"),
        (["a", '"b c"'], "quotes"),
        (["NAME", "a"], "title"),
        (["Active tenants", "a"], "title"),
        (["customer", "1", "2"], "title"),
        (["auth0|1", "b"], None),
        (["Acme Inc", "Globex Ltd", "hooli"], None),
        (["EU", "US", "'s-Hertogenbosch"], None),
    ],
)
async def test_suspect_lines_are_keys_with_one_warning(keys, hint, tmp_path, caplog):
    command = ListingCommand(f"cat {tmp_path}/keys")
    for ending in ("", "\n"):
        (tmp_path / "keys").write_text("\n".join(keys) + ending)
        assert list(dict(await command())) == keys
    assert [hint in message for message in caplog.messages] == ([True] if hint else [])
