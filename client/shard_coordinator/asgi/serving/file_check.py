"""Keeps keys away from a worker whose SQLite file is not the database of the serving workers.

Each container or working directory can have a file of its own under the same URL. A key would then
start from its default whenever it moves, and nothing would fail. Paths and inodes prove nothing,
because mounts change them. So a worker that has joined writes a mark, and asks the others whether
they can read it. Only a "no" refuses a worker, and a shared file never gives one. An error, a
timeout and a worker that does not know the question are no evidence.

Only members can ask, so the check follows the join, and requests for the worker's shards wait for
it. A refused worker stays a member, so that it can forward requests and ask again.
"""

import asyncio
import contextlib
import enum
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.errors import Misdirected
from shard_coordinator.link.addresses import host_of
from shard_coordinator.link.channels import Kind
from shard_coordinator.link.control import Control
from shard_coordinator.routing.router import Router
from shard_coordinator.stored.database.marks import Marks

_log: Final = logging.getLogger("shard_coordinator.asgi")

REFUSAL: Final = (
    "this worker takes no keys, because its SQLite file is not the database of the workers that"
    " serve them; give all workers one file on one machine, or use PostgreSQL or MariaDB"
)
_ANSWER_S: Final = 2.0
_UNDECIDED_S: Final = 3.0  # then a worker serves, and goes on asking
_RESTART_S: Final = 20.0  # a refusal outlasts the serving workers, which may only be restarting
_RETRY_S: Final = 1.0
_POLL_S: Final = 0.01


class Stage(enum.IntEnum):
    """How far a worker's check has come. Of two workers that disagree, the further one serves."""

    REFUSED = 0
    UNDECIDED = 1
    SERVING = 2  # although some workers have not answered
    SETTLED = 3  # it asks no more, and is never refused


class Answer(NamedTuple):
    """What another worker has said about a mark."""

    stage: int
    has_mark: bool
    address: str


def deciding_answer(answers: Iterable[Answer], stage: Stage, address: str) -> Answer | None:
    """Return the answer that this worker must follow, or None if it need not follow any.

    Among workers that start together, the highest address decides.
    """
    own = max(stage, Stage.UNDECIDED), address
    return max(
        (answer for answer in answers if (answer.stage, answer.address) > own),
        key=lambda one: (one.stage, one.stage == Stage.SETTLED and one.has_mark, one.address),
        default=None,
    )


class FileCheck:
    """One worker's check. A worker whose database is a server only answers."""

    def __init__(
        self, marks: Marks, router: Router, peers: PeerClient, labels: Mapping[str, str]
    ) -> None:
        self.on_change: Callable[[], object] = lambda: None
        self._marks: Final = marks
        self._router: Final = router
        self._peers: Final = peers
        self._labels: Final = dict(labels)
        self._stage = Stage.UNDECIDED if marks.is_file else Stage.SETTLED
        self._decided: Final = asyncio.Event()
        self._refused_at = -math.inf

    @property
    def is_decided(self) -> bool:
        """Whether the worker either serves or is refused."""
        return self._stage is not Stage.UNDECIDED

    @property
    def allows_keys(self) -> bool:
        """Whether the worker may serve."""
        return self._stage >= Stage.SERVING

    def refusal(self) -> str:
        """Return why the worker takes no keys, or nothing."""
        return REFUSAL if self._stage is Stage.REFUSED else ""

    async def decision(self) -> bool:
        """Return `allows_keys` once `is_decided`, which takes at most a few seconds."""
        if not self.is_decided:
            await self._decided.wait()
        return self.allows_keys

    async def answer(self, question: Mapping[str, Any]) -> tuple[Kind, object]:
        """Return the frame that answers `Control.HAS_MARK`."""
        if question["labels"] != self._labels:  # another pool may have a file of its own
            return Kind.REJECT, "it has other labels"
        try:
            has_mark = await self._marks.has(question["mark"])
        except Exception:  # noqa: BLE001 - the store's probe reports it
            return Kind.ABORT, "its store fails"
        return Kind.END, (int(self._stage), has_mark)

    async def run(self, name: Callable[[], str], address: str) -> None:
        """Ask until the matter is settled. Call this once the worker has joined."""
        while self._stage is not Stage.SETTLED:
            limit = asyncio.get_running_loop().call_later(_UNDECIDED_S, self._stop_waiting)
            try:
                while self._stage is Stage.UNDECIDED or self._stage is Stage.SERVING:
                    await self._check(name, address)
            finally:
                limit.cancel()
            while self._stage is Stage.REFUSED:
                await self._check(name, address)

    def _stop_waiting(self) -> None:
        if self._stage is Stage.UNDECIDED:
            self._set_stage(Stage.SERVING)

    async def _check(self, name: Callable[[], str], address: str) -> None:
        """Ask each of the other workers once."""
        # A table that lists this worker also lists all that have joined before it.
        if all(row.address != address for row in self._router.executors().values()):
            await asyncio.sleep(_RETRY_S if self.is_decided else _POLL_S)
            return
        stage, answers = self._stage, dict[str, Answer | None]()
        if others := self._others(address):
            with contextlib.suppress(Exception):  # the store's probe reports it
                async with self._marks.written() as mark:
                    await asyncio.gather(*(self._ask(one, name(), mark, answers) for one in others))
                    self._decide(others, answers, stage, address)
        else:
            self._decide(others, answers, stage, address)
        if self._stage is Stage.REFUSED or not others <= answers.keys():
            await asyncio.sleep(_RETRY_S)

    def _others(self, address: str) -> set[str]:
        listed = {row.address for row in self._router.executors().values()}
        return {one for one in listed - self._peers.departed - {address} if host_of(one)}

    async def _ask(
        self, address: str, own_name: str, mark: str, answers: dict[str, Answer | None]
    ) -> None:
        """Add the worker's answer, None if it has no opinion, or nothing if it does not answer."""
        with contextlib.suppress(Misdirected, TimeoutError):
            async with asyncio.timeout(_ANSWER_S):
                link = await self._peers.link(address, own_name)
                kind, response = await link.ask(Control.HAS_MARK, mark=mark, labels=self._labels)
            if kind is Kind.END:
                answers[address] = Answer(response[0], response[1], address)
            elif kind is Kind.REJECT:
                answers[address] = None

    def _decide(
        self, asked: set[str], answers: Mapping[str, Answer | None], stage: Stage, address: str
    ) -> None:
        """`stage` is this worker's from before it asked, as the others' are."""
        deciding = deciding_answer(filter(None, answers.values()), stage, address)
        others = self._others(address)  # one that has joined meanwhile may have gone ahead
        if deciding is not None and not deciding.has_mark:
            if deciding.stage >= Stage.SERVING:
                self._refused_at = lease_now_s()
            self._set_stage(Stage.REFUSED)
        elif deciding is not None and deciding.stage == Stage.SETTLED:
            self._set_stage(Stage.SETTLED)
        elif stage is Stage.REFUSED:
            if others <= answers.keys() and lease_now_s() >= self._refused_at + _RESTART_S:
                self._set_stage(Stage.UNDECIDED)
        elif others <= asked:
            self._set_stage(Stage.SETTLED if others <= answers.keys() else Stage.SERVING)

    def _set_stage(self, stage: Stage) -> None:
        was_refused, self._stage = self._stage is Stage.REFUSED, stage
        if stage is Stage.UNDECIDED:
            self._decided.clear()
        else:
            self._decided.set()
        if was_refused != (stage is Stage.REFUSED):
            if was_refused:
                _log.warning("store_refusal_ended hint=%s", "no serving worker has another file")
            else:
                _log.error("store_not_shared error=%s", REFUSAL)
            self.on_change()
