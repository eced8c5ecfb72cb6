"""Writes every compatibility fixture into the folder given as the only argument.

The fixtures record a release's interfaces, stored data and Raft messages. The tests in tests/compat
check that the current code is still compatible with them.

`tests/compat/record.py` runs this package inside an unpacked release, so its imports are that
release's code.
"""

import asyncio
import gzip
import sys
from pathlib import Path

import msgspec

from tests.compat.format_script import formats_by_path
from tests.compat.job_error_script import meaning_of, written_records
from tests.compat.recorder import (
    interfaces,
    journal,
    local,
    records,
    replays,
    sql,
    sticky,
    transfer,
)
from tests.compat.recorder.json_lines import format_json
from tests.compat.scope_key_script import forwarded_scope_keys
from tests.compat.socket_link_script import SOCKET_EXCHANGES, exchange_messages, link_names
from tests.compat.task_lock_script import task_lock_files


def write(name, value):
    """Write a .json file as text, and any other as gzipped bytes or MessagePack."""
    if name.endswith(".json"):
        data = f"{format_json(value, [name])}\n".encode()
    else:
        # A fixed `mtime` makes equal contents give equal files.
        data = gzip.compress(
            value if isinstance(value, bytes) else msgspec.msgpack.encode(value), mtime=0
        )
    Path(sys.argv[1], name).write_bytes(data)


if __name__ == "__main__":
    write("interfaces.json", interfaces.record_interfaces())
    write("kit.json", interfaces.record_kit())
    write("openapi.json", interfaces.record_openapi())
    write("commands.msgpack.gz", records.record_commands())
    write("formats.json", formats_by_path())
    write("snapshot.msgpack.gz", records.record_snapshot())
    write("table_file.json.gz", records.record_table_file())
    write("replays.msgpack.gz", replays.record_replays())
    write("journal.msgpack.gz", asyncio.run(journal.record_journal()))
    write("transfer.msgpack.gz", asyncio.run(transfer.record_transfer()))
    exchanges = {name: asyncio.run(exchange_messages(name)) for name in SOCKET_EXCHANGES}
    write("socket_link.msgpack.gz", {"names": link_names(), "exchanges": exchanges})
    write("scope_keys.json", asyncio.run(forwarded_scope_keys()))
    write("sql.msgpack.gz", asyncio.run(sql.record_sql()))
    write("sticky.json", asyncio.run(sticky.record_sticky()))
    write("local.msgpack.gz", asyncio.run(local.record_local()))
    write("task_lock.json", task_lock_files())
    errors = {
        name: {"record": r, "meaning": meaning_of(r)} for name, r in written_records().items()
    }
    write("job_errors.json", errors)
