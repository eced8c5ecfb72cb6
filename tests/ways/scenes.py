"""A *scene* is a way, a setup, a kind of stop and a body. This module says which of them exist."""

import zlib
from collections import defaultdict
from dataclasses import dataclass

from tests.ways.bodies import HUNG_S
from tests.ways.programs.base import FINISH_S
from tests.ways.setups import OWN_FINALLY, Setup
from tests.ways.stops import NO_STOP, STOPS, Stop
from tests.ways.ways import WAYS, Way


@dataclass(frozen=True)
class Scene:
    way: Way
    setup: Setup
    stop: Stop
    body: str

    def __str__(self):
        return f"{self.way.name} / {self.setup} / {self.stop.name} / {self.body}"

    @property
    def program(self):
        """The class of its processes."""
        return self.way.program

    @property
    def role(self):
        return self.program.role

    @property
    def has_stop(self):
        return self.stop is not NO_STOP

    @property
    def is_work(self):
        """Whether a stop must wait for the piece."""
        return self.role in ("request", "task", "job")

    @property
    def changes_state(self):
        return self.is_work and self.program.has_state

    @property
    def has_long_limit(self):
        """Whether `finish_timeout_s` would be 5 minutes. The scene then sets it to `FINISH_S`."""
        has_task = self.setup is OWN_FINALLY or self.setup.companion is not None
        return self.program.has_long_limit or has_task

    @property
    def limit_s(self):
        """The time that the piece may take, by the table in docs/workers/running-work.md."""
        if self.stop.name == "lease":
            return 1.0 if self.role == "stop" else 6.0  # stop code has the rest of the lease
        if self.is_work and not self.stop.has_limit:
            return 15.0  # longer than any limit that could apply by mistake
        return self.program.own_limit_s or (FINISH_S if self.has_long_limit else 5.0)

    @property
    def length_s(self):
        """The time that the piece takes."""
        if not self.has_stop:
            return 0.1
        if self.body in ("late_block", "late_use"):
            return self.limit_s - 1
        over_s = self.stop.grace_s + self.limit_s + 4
        return {"short": 3.0, "hung": HUNG_S, "stream": 0.2}.get(self.body, over_s)

    @property
    def is_in_time(self):
        return self.length_s < self.limit_s or (self.is_work and not self.stop.has_limit)


def _is_stop_possible(scene):
    if scene.stop.name == "state fails":
        # A plain generator has no task that could fail.
        return scene.setup.has_generator and not scene.setup.is_plain and scene.changes_state
    return scene.stop.name != "sender moves" or scene.program.is_called_by_a_shard


def _is_body_possible(scene):
    program, is_plain = scene.program, scene.way.is_plain
    match scene.body:
        case "late_use":
            return scene.setup.has_store and not is_plain
        case "crash" | "outage" | "outage_in_save":
            can_save = scene.body != "outage_in_save" or not (is_plain or program.is_transaction)
            return program.waits_for_save and scene.setup.has_store and can_save
        case "thread":
            return not is_plain
        case "hung":
            return is_plain or not scene.is_work  # async work is cancelled, as with "over"
        case "stream":
            return scene.role != "job"
        case "use":
            return scene.changes_state
        case "cpu":
            return scene.role not in ("sender", "helper")
        case "context":  # the others run in their caller's context, or for no shard
            return scene.role not in ("sender", "helper") and not program.is_called_by_a_shard
        case "wrapped" | "django" | "flask":
            return is_plain and not program.is_in_own_thread
    return True


def _all_scenes():
    for way in WAYS:
        for setup in way.setups:
            for stop in STOPS:
                for body in way.program.bodies_under(stop):
                    scene = Scene(way, setup, stop, body)
                    is_possible = _is_stop_possible(scene) and _is_body_possible(scene)
                    if is_possible and way.program.allows(scene):
                        yield scene


SCENES = {str(scene): scene for scene in _all_scenes()}


def quick_scenes(way):
    """Return the way's scenes that run for every commit: one for each of the bodies below.

    Those are the bodies in which ways have differed most. Setups and stops take turns, by a hash of
    the names, so that a new row does not change the choice for the others.
    """
    by_body = defaultdict(list)
    for scene in SCENES.values():
        if scene.way is way:
            by_body[scene.body].append(scene)
    bodies = ("short", "late_block", "over", "stream", "OSError", "SystemExit", "django")
    bodies += ("crash", "outage")
    return [
        min(by_body[body], key=lambda scene: zlib.crc32(str(scene).encode()))
        for body in bodies
        if body in by_body
    ]
