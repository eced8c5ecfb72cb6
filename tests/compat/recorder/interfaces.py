"""Records the names and signatures that programs and operators depend on.

It runs inside an unpacked release, and the result of each `record_` function is saved as a JSON
file. `test_interfaces.py` and `test_openapi.py` compare those files with the current code, to find
changes that would break users. `describe` turns code into plain data.
"""

import ast
import functools
import inspect
import json
import re
import tomllib
from pathlib import Path

from coordinator.api.auth.tokens import TokenEntry
from coordinator.api.openapi import document
from coordinator.api.routes import ROUTES
from coordinator.config.settings import Settings
from coordinator.metrics.definitions import COUNTERS, GAUGES, HISTOGRAMS, OTHERS, PREFIX
from shard_coordinator.cli.commands.root import shardctl
from tests.compat import describe

LOG_CALLS = {"debug", "info", "warning", "error", "exception", "critical"}
SERVER_COMMANDS = (
    "--help",
    *(
        f"{name} --help"
        for name in ("token new", "dev", "demo", "init", "cert renew", "cert issue")
    ),
)


def record_interfaces():
    """Describe what operators use: commands, settings, metrics and logs."""
    modules = describe.import_modules("coordinator", "shard_coordinator")
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    return {
        "shardctl": describe.click_interface(shardctl),
        "server_options": describe.server_options(SERVER_COMMANDS),
        "settings": describe.settings_keys(Settings),
        "tokens": describe.settings_keys(TokenEntry),
        "metrics": describe.metric_labels(
            # `OTHERS` holds the `build_info` metric.
            PREFIX,
            counter=COUNTERS,
            gauge=GAUGES,
            histogram=HISTOGRAMS,
            info=OTHERS,
        ),
        "loggers": describe.logger_names(modules),
        "log_events": sorted(filter(_is_taught, _log_events(modules))),
        "entry_points": {"scripts": project["scripts"], **project["entry-points"]},
    }


def _log_events(modules):
    """Return the event names and keys of all logging calls, whose format is `EVENT KEY=%s ...`."""
    events = set()
    for node in describe.syntax_nodes(modules):
        if isinstance(node, ast.Call) and node.args and getattr(node.func, "attr", "") in LOG_CALLS:
            events |= describe.log_event_and_keys(node.args[0])
    return events


def _is_taught(event_and_key):
    """Whether the manual or a shipped file names the event."""
    return event_and_key.split()[0] in _manual_words()


@functools.cache
def _manual_words():
    files = [Path("README.md"), *Path("docs").rglob("*.md"), *Path("configs").rglob("*.y*ml")]
    return {word for file in files for word in re.findall(r"\w+", file.read_text())}


def record_openapi():
    """Return the OpenAPI document of the HTTP API, without its descriptions."""
    full = json.loads(document(ROUTES))
    return describe.without_prose({key: full[key] for key in ("paths", "components", "security")})


def record_kit():
    """Describe the public names of each module that the manual lists."""
    listed = re.findall(r"(?m)^\| \[`([\w.]+)`\]", Path("docs/reference/python.md").read_text())
    kit = {
        module.__name__: _exports(module)
        for module in describe.import_modules("shard_coordinator")
        if module.__name__ in listed or ".examples" in module.__name__
    }
    for line in Path("docs/site/internal-names.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            _remove(kit, f"shard_coordinator.{line}")
    return kit


def _remove(kit, name):
    """Remove `MODULE.NAME`, `MODULE.NAME.MEMBER` or `MODULE.NAME(ARGUMENT)`."""
    path, _, argument = name.removesuffix(")").partition("(")
    module = max((module for module in kit if path.startswith(f"{module}.")), key=len)
    export, _, member = path.removeprefix(f"{module}.").partition(".")
    if argument:
        kit[module][export]["parameters"].pop(argument, None)
    elif member:
        kit[module][export]["members"].pop(member, None)
    else:
        del kit[module][export]


def _exports(module):
    """Describe the names that a module lists in `__all__` or defines. Examples have none."""
    if ".examples" in module.__name__:
        return {}
    names = list(getattr(module, "__all__", ()))
    for node in ast.parse(inspect.getsource(module)).body:
        match node:
            case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
                names.append(node.name)
            case ast.AnnAssign(target=ast.Name(name)) | ast.Assign([ast.Name(name)]):
                names.append(name)
    return {
        name: describe.python_interface(getattr(module, name))
        for name in names
        if not name.startswith("_")
    }
