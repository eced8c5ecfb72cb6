"""The kit's loggers follow the settings of `shard_coordinator` and of their released names."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import shard_coordinator
from shard_coordinator._support.loggers import NAMES

PROGRAM = """
import logging, logging.config, sys
import shard_coordinator

logging.config.dictConfig({
    "version": 1,
    "handlers": {"out": {"class": "logging.StreamHandler", "stream": sys.stdout}},
    "loggers": {sys.argv[1]: {"level": "INFO", "handlers": ["out"]}},
})
logging.getLogger("client.router").info("router")
logging.getLogger("client.keeper").info("keeper")
logging.getLogger("client.of_the_user").info("user")
"""


def test_every_logger_of_the_kit_is_linked():
    files = Path(shard_coordinator.__file__).parent.rglob("*.py")
    source = "".join(file.read_text() for file in files if file.name != "loggers.py")
    assert set(re.findall(r"getLogger\((.*?)\)", source)) <= {f'"client.{name}"' for name in NAMES}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("shard_coordinator", ["router", "keeper"]),
        ("shard_coordinator.router", ["router"]),
        ("client", ["router", "keeper", "user"]),
        ("client.keeper", ["keeper"]),
    ],
)
def test_either_name_configures_the_loggers(name, lines):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, name], text=True)
    assert output.split() == lines
