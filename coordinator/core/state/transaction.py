"""The uncommitted changes of one command, with the operations that rules use to make them."""

from dataclasses import dataclass, field

from coordinator.core.model.actions import UndoState
from coordinator.core.model.eligibility import Room
from coordinator.core.model.events import TEXT_CHARS_MAX, Event, EventKind
from coordinator.core.model.jobs import JobRecords
from coordinator.core.model.load_checkpoint import SavedLoads
from coordinator.core.model.shard import (
    OWNED,
    UNMARKED,
    VACANT,
    Cause,
    Fate,
    Shard,
    ShardState,
    reserved_marks,
)
from coordinator.core.model.types import Executor
from coordinator.core.model.wakes import Wake
from coordinator.core.state.changes import ChangeSet
from coordinator.core.state.claims import effective_epoch
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import describe_obstacle, live_limits


@dataclass(slots=True)
class Transaction(ChangeSet):
    """Changes on top of `base`, committed only if the command's outcome is `Applied`."""

    base: NamespaceState
    next_epoch: int
    undoes: int = 0
    """The id of the event being undone, or 0."""
    records_details: bool = False
    """Whether `ACTION_DETAILS_FORMAT` is in force. Older entries replay without its effects."""
    keeps_wakes: bool = False
    """The same for `KEPT_WAKES_FORMAT`."""
    loads: SavedLoads | None = None
    """A checkpoint update. It is committed alone and takes no revision, since clients never see
    it."""
    jobs: dict[str, JobRecords] = field(default_factory=dict)
    """By shard key. They take no revision either, so that a run wakes no long poll."""
    unsaved: list[tuple[str, str]] = field(default_factory=list)
    """The executor and key of each run that has ended without a successful stop."""
    _room: Room | None = None
    _accepting: set[str] = field(default_factory=set)
    """Executors for which `admit` has succeeded."""

    def shard(self, key: str) -> Shard | None:
        """Return a shard, including uncommitted changes."""
        return self.shards[key] if key in self.shards else self.base.shards.get(key)

    def executor(self, executor: str) -> Executor | None:
        """Return an executor, including uncommitted changes."""
        if executor in self.executors:
            return self.executors[executor]
        return self.base.executors.get(executor)

    def wake(self, key: str) -> Wake | None:
        """Return a key's wake, including uncommitted changes."""
        return self.wakes[key] if key in self.wakes else self.base.wakes.by_key.get(key)

    def put(self, shard: Shard) -> None:
        """Write one shard."""
        self.shards[shard.key] = shard

    def grant(
        self, shard: Shard, executor: str, cause: Cause, at_ms: int, *, claimed: int = 0
    ) -> None:
        """Assign a shard under a new epoch, which is higher than `claimed`.

        The caller must ensure that no other executor can still act on the shard.
        """
        epoch = self.next_epoch if claimed < self.next_epoch else claimed + 1
        window = self.base.info.window
        old_owner = shard.executor or shard.marks.reserved
        record = self.base.executors.get(executor)
        self.shards[shard.key] = Shard(
            shard.key,
            OWNED,
            # Reuse the record's name string to save memory: each command carries its own copy.
            executor if record is None else record.id,
            epoch,
            cause,
            shard.previous if old_owner is None or old_owner == executor else old_owner,
            at_ms,
            0 if window is None else max(effective_epoch(window, shard), claimed),
            shard.marks.settled(),
        )
        self.next_epoch = epoch + 1

    def free(self, shard: Shard, cause: Cause) -> None:
        """Remove a stopped shard's owner. The shard becomes unassigned, parked or deleted.

        It is not deleted if its owner had to confirm the end and has not, since it may have work.
        """
        if shard.fate is Fate.RETIRED:
            if (wake := self.wake(shard.key)) is None or wake.is_final:
                self.shards[shard.key] = None
                return
            shard = shard.replace(fate=None)
        self.shards[shard.key] = Shard(
            key=shard.key,
            state=ShardState.PARKED if shard.fate is Fate.PARKED else ShardState.VACANT,
            executor=None,
            epoch=shard.epoch,
            cause=cause,
            previous=shard.executor or shard.reserved or shard.previous,
            since_ms=shard.since_ms,
            claimed_epoch=shard.claimed_epoch,
            marks=shard.marks.settled(),
        )

    def reserve(self, shard: Shard, cause: Cause) -> None:
        """Unassign a stopped shard and reserve it for its owner's return."""
        if shard.marks is UNMARKED:
            marks = reserved_marks(shard.executor)
        else:
            marks = shard.marks.settled().changed({"reserved": shard.executor})
        self.put(
            Shard(
                shard.key,
                VACANT,
                None,
                shard.epoch,
                cause,
                shard.previous,
                shard.since_ms,
                shard.claimed_epoch,
                marks,
            )
        )

    def emit(
        self,
        kind: EventKind,
        at_ms: int,
        *,
        shard: Shard | None = None,
        executor: str | None = None,
        target: str | None = None,
        host: str | None = None,
        zone: str | None = None,
        cause: str = "",
        by: str = "",
        reason: str = "",
        detail: str = "",
        count: int = 1,
        former: UndoState | None = None,
        until_ms: int | None = None,
    ) -> None:
        """Add an event. Pass `former` to make the action undoable."""
        self.events.append(
            Event(
                at_ms=at_ms,
                kind=kind,
                shard=None if shard is None else shard.key,
                epoch=None if shard is None or not shard.epoch else shard.epoch,
                executor=executor,
                target=target,
                host=host,
                zone=zone,
                cause=cause,
                by=by,
                reason=reason[:TEXT_CHARS_MAX],
                detail=detail[:TEXT_CHARS_MAX],
                count=count,
                undoes=0 if former is None else self.undoes,
                former=former,
                until_ms=until_ms if self.records_details else None,
            )
        )

    def accepts(self, executor: str) -> bool:
        """Whether the executor can receive shards, given its uncommitted record."""
        record = self.executor(executor)
        return record is not None and self.base.accepts(record)

    def admit(self, shard: Shard, executor: str) -> bool:
        """Whether the executor can receive this shard. If so, it counts toward the ceilings."""
        if self._room is None and executor in self._accepting and executor not in self.executors:
            return True
        if not self.accepts(executor) or self.take_room(shard, executor):
            return False
        self._accepting.add(executor)
        return True

    def take_room(self, shard: Shard, executor: str) -> str:
        """Count a shard toward a registered executor's ceilings, or return why it may not go there.

        A refused shard stops counting there, so the caller must take it away or refuse the command.
        """
        if self._room is None:
            base, changed = self.base, self.executors
            joining = changed.get(executor)
            if not (base.has_limits or (joining and joining.profile.has_ceiling)):
                return ""
            self._room = Room(
                live_limits(base, lambda name: changed.get(name) or base.executors[name])
            )
        if executor in (shard.executor, shard.target):
            self._room.remove(shard.key, executor)
        if self._room.admit(shard.key, executor):
            return ""
        return describe_obstacle(self._room, shard.key, executor)
