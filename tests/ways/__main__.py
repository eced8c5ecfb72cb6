"""Play scenes, and print the table of ways and promises, with its exceptions and faults.

The options narrow the selection. Each PATTERN is a regular expression for a whole name.
"""

# ruff: noqa: T201 - this command prints its results

import argparse
import concurrent.futures
import re
import sys
from collections import Counter, defaultdict

from tests.ways.exceptions import EXCEPTIONS, exception_for
from tests.ways.promises import PROMISES
from tests.ways.runner import Runner, batches_of
from tests.ways.scenes import SCENES, quick_scenes
from tests.ways.ways import WAYS


def parse(arguments):
    parser = argparse.ArgumentParser(prog="python -m tests.ways", description=__doc__)
    for part in ("way", "setup", "stop", "body", "promise"):
        parser.add_argument(f"--{part}", metavar="PATTERN", type=re.compile, default=".*")
    parser.add_argument("--quick", action="store_true", help="only the scenes of each commit")
    parser.add_argument("--scene", nargs="+", metavar="NAME", help="print these scenes' records")
    parser.add_argument("--list", action="store_true", help="print the names, and play nothing")
    parser.add_argument("--processes", type=int, default=1)
    options = parser.parse_args(arguments)
    if unknown := set(options.scene or ()) - SCENES.keys():
        parser.error(f"no scene {unknown.pop()!r}; --list prints their names")
    if not (scenes := select(options)):
        parser.error("no scene matches; --list without other options prints their names")
    return options, scenes


def select(options):
    if options.scene:
        return [SCENES[name] for name in options.scene]
    scenes = SCENES.values()
    if options.quick:
        scenes = [scene for way in WAYS for scene in quick_scenes(way)]
    patterns = (options.way, options.setup, options.stop, options.body)
    promises = [one for name, one in PROMISES.items() if options.promise.fullmatch(name)]
    return [
        scene
        for scene in scenes
        if all(map(re.fullmatch, patterns, str(scene).split(" / ")))
        and any(promise.covers(scene) for promise in promises)
    ]


def play(scenes, processes):
    batches = iter(list(batches_of(scenes)))

    def take_batches(_number):
        with Runner() as runner:
            return [result for batch in batches for result in runner.play(batch)]

    with concurrent.futures.ThreadPoolExecutor(processes) as pool:
        shares = pool.map(take_batches, range(processes))
        by_scene = {result.scene: result for share in shares for result in share}
    return [by_scene[scene] for scene in scenes]


def print_table(results):
    """Print a row for each way. A number in a cell refers to an exception."""
    numbers = {name: f"[{number}]" for number, name in enumerate(EXCEPTIONS, 1)}
    cells, excepted = defaultdict(set), defaultdict(set)
    for result in results:
        for promise, verdict in (result.verdicts or {}).items():
            marks = cells[result.scene.way.name, promise]
            if verdict and (name := exception_for(promise, result.scene)):
                marks.add(numbers[name])
                excepted[name].add(result.scene)
            elif verdict:
                marks.add("FAULT")
    texts = {cell: "".join(sorted(marks)) or "ok" for cell, marks in cells.items()}
    columns = [name for name in PROMISES if any(name == promise for _, promise in texts)]
    print(f"| way | {' | '.join(columns)} |\n{'|---' * (len(columns) + 1)}|")
    for way in dict.fromkeys(way for way, _ in texts):
        print(f"| {way} | {' | '.join(texts.get((way, name), '-') for name in columns)} |")
    print()
    for name, number in numbers.items():
        if name in excepted:
            print(f"{number} {name}: {len(excepted[name])} scenes; docs/{EXCEPTIONS[name].page}")


def print_faults(results):
    """Print a line for each kind of fault, with its setups, stops and bodies."""
    faults = defaultdict(list)
    for result in results:
        for promise, verdict in result.faults.items():
            faults[promise, result.scene.way.name, verdict].append(str(result.scene).split(" / "))
    for (promise, way, verdict), scenes in sorted(faults.items()):
        _, *parts = (", ".join(Counter(names)) for names in zip(*scenes, strict=True))
        print(f"{promise}: {way}: {verdict} ({' / '.join(parts)})")


def main(arguments):
    options, scenes = parse(arguments)
    if options.list:
        print(*scenes, sep="\n")
        return 0
    results = play(scenes, options.processes)
    if options.scene:
        for result in results:
            print(result.scene, result.record, result.verdicts, sep="\n")
    else:
        print_table(results)
    print_faults(results)
    failed = sum(bool(result.faults) for result in results)
    print(f"{failed} of {len(results)} scenes have a fault")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
