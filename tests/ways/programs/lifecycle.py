"""Code that starts and stops a shard, and the executor's helpers, which belong to no shard."""

import functools

from tests.ways.programs.base import Program
from tests.ways.setups import OWN_FINALLY
from tests.ways.stops import NO_STOP


class _Half(Program):
    """`States` runs the piece: in a callback, a half of a generator, or a store's function."""

    @classmethod
    def bodies_under(cls, stop):
        if stop is NO_STOP:
            return stop.bodies
        may_hang = stop.name in ("drain", "exit", "lease", "version")
        return ("short", "hung") if may_hang else ("short",)

    @classmethod
    def allows(cls, scene):
        return not (scene.body == "wrapped" and scene.setup.has_generator)


class Start(_Half):
    role = "start"
    own_limit_s = 9.5

    @classmethod
    def bodies_under(cls, stop):
        bodies = super().bodies_under(stop)
        return bodies if stop.name in ("none", "kill") else (*bodies, "over")


class StopCode(_Half):
    role = "stop"
    own_limit_s = 25.0

    @classmethod
    def allows(cls, scene):
        is_normal_end_of_task = scene.body == "CancelledError" and scene.setup is OWN_FINALLY
        return super().allows(scene) and not is_normal_end_of_task


class _Helper(Program):
    role = "helper"

    @classmethod
    def bodies_under(cls, stop):
        return {"none": stop.bodies, "exit": ("hung",)}.get(stop.name, ())


class KeyList(_Helper):
    needs_key_list = True

    def options(self):
        keys = self._list_plain if self.is_plain else self._list
        return super().options() | {"keys": keys, "keys_interval_s": 0.5}

    async def _list(self):
        await self.code.run()
        return await self.list_keys()

    def _list_plain(self):
        if self.scene.body == "wrapped":
            return self._list()
        self.code.run_plain()
        return list(self.world.listed.items())


class HealthCheck(_Helper):
    def options(self):
        return super().options() | {"health": functools.partial(self.code.handler, None)}
