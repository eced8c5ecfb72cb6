"""Commands for the conformance check: the shipped executors, and changed copies of one."""

import shutil
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT

NODE_JS = shutil.which("node")
needs_node = pytest.mark.skipif(NODE_JS is None, reason="needs Node.js (the node command)")

KIT = [sys.executable, str(Path(__file__).with_name("kit_worker.py"))]

STOP_DELAY = "await sleep(500);"
START_LINE = 'console.log("start", shard.key);'
FORGETS_STOPPING = [("if (shard) {", "if (shard && !shard.signal.aborted) {")]
_ADAPTED = [
    (
        "process.argv.slice(2)",
        (
            "[process.env.SHARDCTL_NAMESPACE, process.env.SHARD_EXECUTOR,"
            ' ...process.env.SHARDCTL_ENDPOINTS.split(",")]'
        ),
    ),
    ('log("start", { key: shard.key, epoch: shard.epoch });', START_LINE),
    (
        'log("stop", { key: shard.key, epoch: shard.epoch, may_save: isOwned(shard) });',
        f'{STOP_DELAY} console.log("stop", shard.key);',
    ),
    ("setInterval(doPeriodicWork, 200);", ""),
]


def at_first(code):
    """The edit that runs code before the example's own."""
    return "\nconst log =", f"\n{code}\nconst log ="


def node_example(path, *edits):
    """Write `executor.mjs` with these replacements, and return its command."""
    source = (ROOT / "docs/examples/executor.mjs").read_text()
    for old, new in (*_ADAPTED, *edits):
        assert source.count(old) == 1, f"the example must contain this exactly once: {old}"
        source = source.replace(old, new)
    path.with_suffix(".mjs").write_text(source)
    return [NODE_JS, str(path.with_suffix(".mjs"))]


def shardctl_run(stop_s):
    tenant = f"""
        trap 'sleep {stop_s}; echo stop $SHARD_KEY; exit' TERM
        echo start $SHARD_KEY
        sleep 600 & wait
    """
    run = 'exec "$0" run --name "$SHARD_EXECUTOR" -- sh -c "$1"'
    return ["sh", "-c", run, str(Path(sys.executable).with_name("shardctl")), tenant]


def shell_example(folder):
    hook = folder / "hook.sh"
    hook.write_text('[ "$1" = start ] || sleep 0.5; echo "$@"')
    run = 'exec sh "$0" "$SHARDCTL_ENDPOINTS" "$SHARDCTL_NAMESPACE" "$SHARD_EXECUTOR" sh "$1"'
    return ["sh", "-c", run, str(ROOT / "client/shard_coordinator/examples/executor.sh"), str(hook)]
