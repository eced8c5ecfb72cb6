"""Extracts the `ShardMiddleware` examples from the manual, and reads what they save.

The tests of docs/web/web.md run these examples of the kit's ASGI middleware.
"""

import contextlib
import json
import re
import sqlite3

from tests.docs.pages import ROOT


def write_examples(page, folder):
    """Write each Python block that the page introduces with "as `NAME.py`" to that file."""
    text = (ROOT / page).read_text()
    for name, source in re.findall(r"as\s`(\w+\.py)`[^`]*```python\n(.*?)```", text, re.DOTALL):
        (folder / name).write_text(source)


def read_saved_counts(folder):
    """Return the request count of each key, as `app.py` of docs/web/web.md saved it in SQLite."""
    with contextlib.closing(sqlite3.connect(folder / "counts.db")) as database:
        rows = database.execute("SELECT state_key, value FROM shard_state")
        return {key: json.loads(value)["count"] for key, value in rows}
