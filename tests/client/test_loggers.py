"""The kit's loggers are below `shard_coordinator`."""

import re
from pathlib import Path

import shard_coordinator


def test_every_logger_of_the_kit_is_below_the_package():
    files = Path(shard_coordinator.__file__).parent.rglob("*.py")
    source = "".join(file.read_text() for file in files)
    parents = set(re.findall(r'getLogger\("(\w+)', source))
    assert parents == {"shard_coordinator"}
