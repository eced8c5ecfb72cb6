"""What happened in one scene. A promise is a function of the scene and of this record alone."""

import math
from collections import Counter
from dataclasses import dataclass, field

NAMESPACE = "test"
KEY = "key"
"""The shard that the scene stops, or whose code fails."""
OTHER = "other"
"""A second shard of the same executor, in scenes without a stop."""


@dataclass
class Piece:
    """One run of the user's code. Times are virtual seconds since the scene began."""

    key: str
    began: float
    ended: float = math.inf
    outcome: str = "running"  # "done", or the name of its error
    was_told: bool = False  # that the shard must stop
    inherited: str | None = None  # the value of a context variable when it began
    has_broken_connection: bool = False  # Django's
    has_app_context: bool = False  # Flask's


@dataclass
class Start:
    """One start of the shard `KEY`, with the value that it loaded."""

    process: str
    at: float
    was_clean: bool
    value: dict

    @property
    def is_torn(self):
        return self.value["debits"] != self.value["credits"]


@dataclass
class Answer:
    """What one request for `KEY` has told its caller."""

    result: str = "waiting"
    at: float = math.inf
    saved: dict | None = None  # the value in the database at that moment


@dataclass
class Record:
    pieces: list[Piece] = field(default_factory=list)  # those that do what the scene's body says
    repeats: list[Piece] = field(default_factory=list)  # later ones, which end at once
    starts: list[Start] = field(default_factory=list)
    results: list[str] = field(default_factory=list)  # what callers were told
    answers: list[Answer] = field(default_factory=list)  # only in the ways that wait for saves
    saved_at_end: dict | None = None  # likewise
    logs: list[tuple[float, str]] = field(default_factory=list)  # warnings and errors
    stop_at: float = math.inf
    left_at: float = math.inf  # when the first process had exited
    gone_at: float = math.inf  # when the coordinator no longer had the shard
    interrupted: int = 0  # the sum that heartbeats reported
    waits_for: str | None = None  # in the operator's view, during the stop
    views: str = field(default="", repr=False)  # all that an operator can see afterwards
    cpu_s: Counter = field(default_factory=Counter)  # by key
    has_loop_ended: bool = False
    does_other_run: bool = False  # whether the first process still has `OTHER` at the end
    leaked_connections: int = 0
    threads_per_app_context: int = 0

    @property
    def next_start(self):
        return self.starts[1] if len(self.starts) > 1 else None

    @property
    def cut(self):
        return [piece for piece in self.pieces if piece.outcome not in ("done", "running")]

    @property
    def has_work_ended(self):
        return bool(self.pieces) and all(piece.ended < math.inf for piece in self.pieces)

    @property
    def is_damaged(self):
        """Whether the next start follows a cut, a piece that still runs, or half of a change."""
        start = self.next_start
        is_unfinished = any(one.outcome != "done" or one.ended > start.at for one in self.pieces)
        return start.is_torn or is_unfinished
