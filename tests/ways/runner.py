"""Has scenes played in another process, and sorts their verdicts."""

import itertools
import json
import os
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.seeds import HASH_SEED, SEED, seed_variables
from tests.ways.exceptions import exception_for
from tests.ways.frameworks import framework_of
from tests.ways.scenes import Scene

ROOT = Path(__file__).parents[2]
SCENES_PER_FORK = 25


@dataclass(frozen=True)
class Result:
    scene: Scene
    verdicts: dict[str, str] | None
    """By promise. None if the scene could not be played, and `record` then has the reason."""
    record: str

    @property
    def faults(self):
        """What went wrong, by promise, without the exceptions."""
        if self.verdicts is None:
            return {"not played": self.record.splitlines()[-1][:200]}
        broken = {name: verdict for name, verdict in self.verdicts.items() if verdict}
        return {name: broken[name] for name in broken if not exception_for(name, self.scene)}

    def describe(self):
        faults = "".join(f"\n  {name}: {verdict}" for name, verdict in self.faults.items())
        command = f".venv/bin/python -m tests.ways --scene {shlex.quote(str(self.scene))}"
        return f"{self.scene}{faults}\n  To see its record: {seed_variables()} {command}"


class Runner:
    def __enter__(self):
        self._player = subprocess.Popen(
            [sys.executable, "-m", "tests.ways.player"],
            cwd=ROOT,
            env=os.environ | {"TEST_SEED": SEED, "PYTHONHASHSEED": HASH_SEED},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        return self

    def __exit__(self, *error):
        self._player.__exit__(*error)  # it ends with its input

    def play(self, scenes):
        """Return the result of each scene."""
        results = []
        for batch in batches_of(scenes):
            waiting = list(batch)
            while waiting:
                played = self._play_in_one_child(waiting)
                results += played
                del waiting[: len(played)]
        return results

    def _play_in_one_child(self, scenes):
        """Return the results up to the first scene that ends the child."""
        print(json.dumps([str(scene) for scene in scenes]), file=self._player.stdin, flush=True)
        results = []
        while line := self._player.stdout.readline().strip():
            results.append(Result(scenes[len(results)], **json.loads(line)))
        if len(results) < len(scenes):
            results.append(Result(scenes[len(results)], None, "its process has hung or ended"))
        return results


def batches_of(scenes):
    """Yield the groups of scenes that can share a process."""

    def framework_name(scene):
        return framework_of(scene).__name__

    for _, group in itertools.groupby(sorted(scenes, key=framework_name), framework_name):
        yield from itertools.batched(group, SCENES_PER_FORK)
