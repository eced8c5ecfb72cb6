"""Gets the evidence of `file_verdict.py` for a web worker.

A worker that has joined writes a mark, and asks the others whether they can read it. Only members
can ask, so the check follows the join, and requests for the worker's shards wait for it. A refused
worker still forwards requests.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, override

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.errors import Misdirected
from shard_coordinator.executor.file_verdict import Answer, FileVerdict, Stage
from shard_coordinator.link.addresses import host_of
from shard_coordinator.link.channels import Kind
from shard_coordinator.link.control import Control
from shard_coordinator.routing.router import Router
from shard_coordinator.stored.database.marks import Marks

_log: Final = logging.getLogger("shard_coordinator.asgi")

_ANSWER_S: Final = 2.0
_UNDECIDED_S: Final = 3.0  # then a worker serves, and goes on asking
_RETRY_S: Final = 1.0
_UNDECIDED_RETRY_S: Final = 0.1
_POLL_S: Final = 0.01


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


class FileCheck(FileVerdict):
    """One worker's check. A worker whose database is a server only answers."""

    def __init__(
        self, marks: Marks, router: Router, peers: PeerClient, labels: Mapping[str, str]
    ) -> None:
        super().__init__(Stage.UNDECIDED if marks.is_file else Stage.SETTLED, _log, lease_now_s)
        self._marks: Final = marks
        self._router: Final = router
        self._peers: Final = peers
        self._labels: Final = dict(labels)
        self._decided: Final = asyncio.Event()

    @property
    def is_decided(self) -> bool:
        """Whether the worker either serves or is refused."""
        return self._stage is not Stage.UNDECIDED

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
                    self._take(others, answers, stage, address)
        else:
            self._take(others, answers, stage, address)
        if not self.is_decided:
            await asyncio.sleep(_UNDECIDED_RETRY_S)
        elif self._stage is Stage.REFUSED or not others <= answers.keys():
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

    def _take(
        self, asked: set[str], answers: Mapping[str, Answer | None], stage: Stage, address: str
    ) -> None:
        """`stage` is this worker's from before it asked, as the others' are.

        Two kinds of evidence come a moment later, and this worker would serve wrongly without them.
        A worker refuses the link until its table has this one. And one that is still undecided may
        be refused in the end, by a worker that has just joined.
        """
        deciding = deciding_answer(filter(None, answers.values()), stage, address)
        others = self._others(address)  # one that has joined meanwhile may have gone ahead
        is_complete = others <= answers.keys()
        is_early = (deciding is not None and deciding.stage == Stage.UNDECIDED) or any(
            map(self._peers.health.is_refused, others - answers.keys())
        )
        has_asked_all = others <= asked and not is_early
        self._decide(deciding, stage, has_asked_all=has_asked_all, is_complete=is_complete)

    @override
    def _set_stage(self, stage: Stage) -> None:
        if stage is Stage.UNDECIDED:
            self._decided.clear()
        else:
            self._decided.set()
        super()._set_stage(stage)
