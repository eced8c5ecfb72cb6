"""Scheduled jobs, and the function that gives a job its schedule."""

from tests.ways.programs.base import Program
from tests.ways.stops import NO_STOP

_HOUR_S = 3600


class Job(Program):
    role = "job"
    has_long_limit = True
    wakes = None

    def register(self, registry):
        runs_once = self.scene.has_stop or self.scene.body == "use"
        registry.job(every=_HOUR_S if runs_once else 2, name="job", wakes=self.wakes)(
            self.function()
        )

    def function(self):
        """Return the job. The kit reads its parameters to decide what it gets."""

        async def job(shard):
            await self.code.run(shard)

        async def job_with_state(shard, state):
            await self.code.run(shard, state)

        def plain_job(shard):
            return self.code.run_plain(shard)

        def plain_job_with_state(shard, state):
            return self.code.run_plain(shard, state)

        if self.scene.setup.is_state_option:
            return plain_job_with_state if self.is_plain else job_with_state
        return plain_job if self.is_plain else job


class WakingJob(Job):
    wakes = True

    @classmethod
    def allows(cls, scene):
        return scene.body != "use"  # its runs are no use


class TransactionInJob(Job):
    is_transaction = True

    def function(self):
        async def job(shard, stored):
            async with stored.transaction() as value:
                await self.code.run(shard, value)

        def plain_job(shard, stored):
            if self.scene.body == "wrapped":
                return job(shard, stored)
            with stored.transaction() as value:
                return self.code.run_plain(shard, value)

        return plain_job if self.is_plain else job


class Schedule(Job):
    has_state = False

    @classmethod
    def bodies_under(cls, stop):
        return stop.bodies if stop is NO_STOP else ("short", "over")

    def register(self, registry):
        every = self._plain_schedule if self.is_plain else self._schedule
        registry.job(every=every, name="job")(lambda _shard: None)

    async def _schedule(self, shard):
        await self.code.run(shard)
        return _HOUR_S

    def _plain_schedule(self, shard):
        if self.scene.body == "wrapped":
            return self._schedule(shard)
        self.code.run_plain(shard)
        return _HOUR_S
