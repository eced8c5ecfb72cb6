"""Fuzz targets for the files that people give to a node, a router or `shardctl`."""

import contextlib
import gzip
import hashlib
import io
from pathlib import Path
from typing import Final

import msgspec

from coordinator.api.auth.tokens import TokenFileError, parse_tokens
from coordinator.config.loader import ENVIRONMENT_PREFIX
from coordinator.config.settings import SettingsError, parse_settings
from shard_coordinator.admin.transfer.backup_file import is_backup, read_backup, write_backup
from shard_coordinator.admin.transfer.shard_file import parse_shards, to_csv, to_json_lines
from shard_coordinator.admin.transfer.sheet import read_text
from shard_coordinator.errors import BadFile
from shard_coordinator.routing.table import RoutingTable
from shard_coordinator.routing.table_file import read_table, write_table
from tests.fuzz.target import Target, lines_of, scratch_folder, text_of

CONFIGS: Final = Path(__file__).parents[2] / "configs"
BACKUP: Final = (
    b'{"format":"shard-coordinator-backup","version":1,"cluster_id":"c","saved_at":"t",'
    b'"next_epoch":7}\n{"namespace":"n","settings":{"kind":"open"}}\n'
    b'{"namespace":"n","records":{"shards":[{"key":"a","pin":"e","load":0.5}],"drains":[{}]}}\n'
)
TABLE: Final = (
    b'{"format":1,"namespace":"n","table":{"kind":"snapshot","cursor":"c:7","executors":'
    b'{"e":{"address":"h:1","zone":"z"}},"owners":{"a":["e",3]},"moving":{"a":"e"},"parked":["b"]}}'
)
SHEET: Final = (
    b"key,executor,load,pinned,pin_reason,pinned_until,parked,park_reason\n"
    b'a,e-1,0.25,true,"x, y",2030-01-31T12:00:00Z,,\n\'007,,12%,,,,yes,broken\n'
)


def with_checksum(lines: bytes) -> bytes:
    return lines + b'{"sha256":"%s"}\n' % hashlib.sha256(lines).hexdigest().encode()


def fuzz_backup(data: bytes) -> None:
    """Use the input as a file, and as the lines of one with a correct checksum."""
    with scratch_folder() as folder:
        path, copy = folder / "backup", folder / "copy"
        for content in (data, with_checksum(data)):
            path.write_bytes(content)
            is_recognized = is_backup(path)
            try:
                backup, summary = read_backup(path)
            except BadFile:
                continue
            assert is_recognized
            assert content == with_checksum(content[: -len(with_checksum(b""))])
            assert write_backup(copy, backup, force=True) == summary
            assert read_backup(copy) == (backup, summary)


def fuzz_shard_file(data: bytes) -> None:
    """Fuzz the CSV and JSON of `shards import`. What it accepts must survive an export."""

    def read(content: bytes) -> list:
        return parse_shards(read_text(io.BytesIO(content), "file"), "file")[0]

    try:
        records = read(data)
    except BadFile:
        return
    exported = read(to_json_lines(records))
    assert [(one.key, one.executor, one.load, one.parked) for one in exported] == [
        (one.key, one.executor, one.load, one.parked) for one in records
    ]
    assert read(to_csv(exported)) == exported


def fuzz_table_file(data: bytes) -> None:
    """Fuzz a router's saved table, which is either ignored or usable."""
    with scratch_folder() as folder:
        path = folder / "table"
        path.write_bytes(data)
        if (saved := read_table(path, "n")) is None:
            return
        write_table(path, "n", saved)
        assert read_table(path, "n") == saved
    table = RoutingTable()
    try:
        table.apply(saved)
    except ValueError:
        assert table.cursor is None
        assert not table.owners()
        return
    for key, owner in table.owners().items():
        assert (owner.executor, owner.epoch) == saved.owners[key]


def fuzz_settings(data: bytes) -> None:
    """The first line is an environment variable without its prefix, and the rest is the file."""
    variable, text = map(text_of, lines_of(data, 2))
    name, _, value = variable.partition("=")
    with contextlib.suppress(SettingsError):
        parse_settings(text, {ENVIRONMENT_PREFIX + name: value} if name else {})


def fuzz_tokens(data: bytes) -> None:
    try:
        store = parse_tokens(data.decode(errors="replace"))
    except TokenFileError as error:
        assert error.errors  # noqa: PT017 - valid input raises nothing
        return
    assert len(store.labels) == len(store.entries)
    for key, credential in store.entries.items():
        assert isinstance(key, str) or (key == credential.digest and len(key) == 32)


def without_comments(name: str) -> bytes:
    lines = (CONFIGS / name).read_bytes().splitlines()
    return b"\n".join(filter(None, (line.partition(b"#")[0].rstrip() for line in lines)))


TARGETS: Final = {
    "backup": Target(
        fuzz_backup,
        ("shard_coordinator.admin.transfer",),
        [BACKUP, with_checksum(BACKUP), gzip.compress(BACKUP, mtime=0)],
    ),
    "shard_file": Target(
        fuzz_shard_file,
        ("shard_coordinator.admin.transfer",),
        [
            SHEET,
            gzip.compress(SHEET, mtime=0),
            "Title\nShard;Load (cores)\nä;1.000,5\nb;1e3\nTotal;2.000,5\n".encode("utf-16"),
            b"key\tload\na\t1\nb\t2\nTotal\t3\n",
            b'{"key":7,"pinned_to":"e","pinned_until":"9999-12-31T23:59:59+00:00"}\n{"key":"b"}',
            msgspec.json.encode([{"key": "a", "load": 1, "parked": True, "park_reason": "x"}]),
        ],
    ),
    "table_file": Target(fuzz_table_file, ("shard_coordinator.routing.table",), [TABLE]),
    "settings": Target(
        fuzz_settings,
        ("coordinator.config", "shard_coordinator._support.parsing.toml", "tomllib"),
        [
            b"LOG__LEVEL=debug\n" + without_comments("node-1.toml"),
            b"LIMITS__BODY_TIMEOUT_S=1m30s\n" + without_comments("production.toml"),
            b"STORAGE__DIR=~/data\n" + without_comments("single-node.toml"),
            b"\n"
            + without_comments("single-node.toml")
            + b"\n"
            + without_comments("policies.toml"),
        ],
    ),
    "tokens": Target(
        fuzz_tokens,
        ("coordinator.api.auth.tokens", "coordinator.config.loader", "tomllib"),
        [
            b'[tokens.a]\nrole = "executor"\nsha256 = "%s"\nnamespaces = ["n*"]\n'
            b"expires_at = 2030-01-01T00:00:00Z\ncapacity_max = 2\nrequests_per_s = 5\n"
            b'[certificates."web.example"]\nrole = "operator"\n' % (b"ab" * 32)
        ],
    ),
}
