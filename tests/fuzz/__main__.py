"""Fuzzes the decoders that tests/hostile/README.md lists.

`python -m tests.fuzz --seconds 300 [--json]`. Coverage-guided with atheris (`pip install
--group fuzz`). Targets run in turn, each in its own process. Exit status: 0 if
nothing is found, 1 if an input fails (it is saved and printed), 2 if atheris is missing.

A *target* is one decoder, and `edges` counts the branches of the code that its inputs reached.
"""

import argparse
import gc
import importlib.util
import json
import logging
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from types import FunctionType

INPUT_BYTES_MAX = 4096
"""Small inputs find the same decoding bugs as large ones. Tests cover the size-dependent cases."""
MEMORY_MB_MAX = 512
INPUT_S_MAX = 5


def instrument(modules: tuple[str, ...]) -> None:
    """Make atheris count the branches of the functions in these modules and packages.

    `atheris.instrument_imports` can only select top-level packages, which delays every start.
    """
    import atheris

    for one in gc.get_objects():
        if type(one) is FunctionType and (one.__module__ or "").startswith(modules):
            atheris.instrument_func(one)


def fuzz_in_this_process(target: str, arguments: list[str]) -> None:
    """Never returns: libFuzzer ends the process."""
    import atheris

    from tests.fuzz.catalog import ALL_TARGETS

    instrument(ALL_TARGETS[target].modules)
    logging.disable()  # some decoders log each input that they refuse
    atheris.Setup([sys.argv[0], *arguments], ALL_TARGETS[target].check)
    atheris.Fuzz()


def fuzz_in_subprocess(
    target: str, seeds: Sequence[bytes], seconds: int, artifacts: Path
) -> dict[str, object]:
    """Fuzz one target in a subprocess for the given time."""
    with tempfile.TemporaryDirectory() as corpus:
        for number, seed in enumerate(seeds):
            (Path(corpus) / f"seed-{number}").write_bytes(seed)
        outcome = subprocess.run(
            [
                *(sys.executable, "-m", "tests.fuzz", "--target", target, "--"),
                *(f"-max_total_time={seconds}", f"-max_len={INPUT_BYTES_MAX}"),
                *(f"-rss_limit_mb={MEMORY_MB_MAX}", f"-timeout={INPUT_S_MAX}"),
                *("-print_final_stats=1", "-verbosity=1", f"-artifact_prefix={artifacts}/"),
                corpus,
            ],
            capture_output=True,
            text=True,
            timeout=seconds + 120,
            check=False,
        )
    stderr = outcome.stderr
    runs = re.search(r"stat::number_of_executed_units:\s*(\d+)", stderr)
    edges = re.findall(r"cov: (\d+)", stderr)
    artifact = re.search(r"Test unit written to (\S+)", stderr)
    result: dict[str, object] = {
        "target": target,
        "seconds": seconds,
        "runs": int(runs[1]) if runs else 0,
        "edges": int(edges[-1]) if edges else 0,
        "is_broken": outcome.returncode != 0,
    }
    if artifact:
        result |= {"input": artifact[1], "input_hex": Path(artifact[1]).read_bytes().hex()}
    if outcome.returncode:
        result["stderr"] = stderr[-2000:]
    return result


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--seconds", type=int, default=300, help="total duration (300)")
    parser.add_argument("--json", action="store_true", help="print one JSON object per target")
    parser.add_argument("--only", help="fuzz only this target")
    parser.add_argument(
        "--keep", type=Path, default=Path("build/fuzz"), help="directory for failing inputs"
    )
    # These two are for the subprocess: its target, and the arguments of libFuzzer.
    parser.add_argument("--target", help=argparse.SUPPRESS)
    parser.add_argument("rest", nargs="*", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if importlib.util.find_spec("atheris") is None:
        sys.stderr.write(
            "tests.fuzz needs atheris, which this Python does not have: pip install"
            " --group fuzz (Linux on x86-64). The tests fuzz the same targets"
            " without it: pytest tests/consensus/test_fuzz.py tests/hostile/test_decoders.py\n"
        )
        return 2
    if arguments.target:
        fuzz_in_this_process(arguments.target, arguments.rest)
    from tests.fuzz.catalog import ALL_TARGETS

    corpus = {name: target.seeds for name, target in ALL_TARGETS.items()}
    if arguments.only is not None and arguments.only not in corpus:
        parser.error(f"--only must be one of {', '.join(corpus)}")
    chosen = [arguments.only] if arguments.only else list(corpus)
    arguments.keep.mkdir(parents=True, exist_ok=True)
    is_broken = False
    for target in chosen:
        seconds = max(1, arguments.seconds // len(chosen))
        result = fuzz_in_subprocess(target, corpus[target], seconds, arguments.keep)
        is_broken = is_broken or bool(result["is_broken"])
        if arguments.json:
            print(json.dumps(result), flush=True)
        else:
            verdict = "BROKEN by " + str(result.get("input_hex")) if result["is_broken"] else "ok"
            print(
                f"{target:17} {result['runs']:>10} inputs in {seconds} s,"
                f" {result['edges']} edges: {verdict}",
                flush=True,
            )
            if result["is_broken"]:
                print(result["stderr"])
    return 1 if is_broken else 0


if __name__ == "__main__":
    sys.exit(main())
