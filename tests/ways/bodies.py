"""What the user's code does in a scene.

Every way runs the same *piece* of code: it debits an account, waits, and credits another. The
scene's *body* says how long it waits, and what else it does.
"""

import asyncio
import contextlib
import contextvars
import time

from tests.ways.record import KEY, Piece

HUNG_S = 65.0  # the leader gives up before

# A stop arrives about half a second after the piece has begun.
DURING_A_STOP = {
    "short": "takes 3 s",
    "late_block": "ends a second before its limit, with the credit in a further `in_use()`",
    "late_use": "the same, with the credit in `Stored.use`",
    "watching": "ends as soon as `is_wanted_elsewhere` is true",
    "over": "takes 4 s more than its limit",
    "thread": "the same, in `asyncio.to_thread`, which also makes the credit",
    "hung": "takes `HUNG_S`",
    "stream": "takes 0.2 s, and is followed by the next at once",
}
ERRORS = {
    "OSError": OSError,
    "TimeoutError": TimeoutError,
    "CancelledError": asyncio.CancelledError,
    "SystemExit": SystemExit,
}
ERROR_TEXT = "planted"
AROUND_A_SAVE = {
    "crash": "runs once, and its process is killed as soon as the caller has an answer",
    "outage": "runs once, while the database is down for longer than a save may take",
    "outage_in_save": "the same, and it awaits the save itself",
}
WITHOUT_A_STOP = {
    **AROUND_A_SAVE,
    "cpu": "uses 20 ms of CPU",
    "use": "runs once, shortly before its shard would end as idle",
    "context": "sets a context variable",
    "wrapped": "is a plain function that returns a coroutine, as behind a plain decorator",
    "django": "makes a query, and leaves its connection broken",
    "flask": "looks at its application context",
    **dict.fromkeys(ERRORS, "raises this error"),
}

tenant = contextvars.ContextVar("tenant", default=None)


def burn_cpu():
    ends_at = time.thread_time() + 0.02
    while time.thread_time() < ends_at:
        pass


class UserCode:
    """The piece, as one process runs it. `state` is the value, if the way passes it to its code."""

    def __init__(self, program):
        self.program, self.world = program, program.world
        self.scene, self.record = program.scene, program.record

    @property
    def handler(self):
        """`run` or `run_plain`, whichever the scene's way takes."""
        return self.run_plain if self.scene.way.is_plain else self.run

    async def run(self, shard=None, state=None):
        if (piece := self.begin(shard)) is None:
            return
        if self.scene.body == "thread":
            self._first_half(piece, shard, state)
            await asyncio.to_thread(self._rest_in_thread, piece, shard, state)
            return
        with self._recording_end(piece):
            self._first_half(piece, shard, state)
            for wait_s in self._waits(piece, shard):
                await asyncio.sleep(wait_s)
            if self.scene.body == "late_use":
                async with self.program.states.store.use(shard) as stored:
                    stored.value["credits"] += 1
            else:
                self._second_half(shard, state)
            if self.scene.body == "outage_in_save":
                async with self.program.states.store.use(shard) as stored:
                    await stored.save()

    def run_plain(self, shard=None, state=None):
        if self.scene.body == "wrapped":
            return self.run(shard, state)
        if (piece := self.begin(shard)) is not None:
            with self._recording_end(piece):
                self._first_half(piece, shard, state)
                for wait_s in self._waits(piece, shard):
                    self.world.sleep(wait_s)
                self._second_half(shard, state)
        return None

    def begin(self, shard):
        """Record a run. Return its piece if it must follow the body, or None if it ends at once."""
        scene, record = self.scene, self.record
        piece = Piece(KEY if shard is None else shard.key, self.world.now())
        if scene.has_stop:
            is_first = not record.pieces or scene.body == "stream"
            is_due = piece.key == KEY and is_first and record.next_start is None
        else:
            is_due = piece.key == KEY or scene.body not in ERRORS
        if is_due and self.program.is_first:
            record.pieces.append(piece)
            return piece
        if piece.key == KEY:
            record.repeats.append(piece)
        return None

    @contextlib.contextmanager
    def _recording_end(self, piece):
        try:
            yield
        except BaseException as error:
            piece.outcome = type(error).__name__
            raise
        else:
            piece.outcome = "done"
        finally:
            piece.ended = self.world.now()

    def _first_half(self, piece, shard, state):
        self._add(shard, state, "debits")
        body = self.scene.body
        if body in ERRORS:
            raise ERRORS[body](ERROR_TEXT)
        if body == "cpu" and piece.key == KEY:
            burn_cpu()
        elif body == "context":
            piece.inherited = tenant.get()
            tenant.set(piece.key)
        self.world.framework.use(piece)

    def _waits(self, piece, shard):
        if self.scene.body != "watching":
            yield self.scene.length_s
            return
        while self.world.now() < piece.began + self.scene.length_s and not piece.was_told:
            yield 0.25
            piece.was_told = shard.is_wanted_elsewhere

    def _rest_in_thread(self, piece, shard, state):
        with self._recording_end(piece):
            self.world.sleep(self.scene.length_s)
            self._second_half(shard, state)

    def _second_half(self, shard, state):
        with shard.in_use() if self.scene.body == "late_block" else contextlib.nullcontext():
            self._add(shard, state, "credits")

    def _add(self, shard, state, field):
        if self.scene.changes_state:
            value = self.program.states.value_of(shard) if state is None else state
            value[field] += 1
