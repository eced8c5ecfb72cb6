"""The rule that assembles load checkpoints from chunks."""

from coordinator.core.commands import Applied, Outcome, Reason, RecordLoads, Refused
from coordinator.core.model.balance_series import append_point
from coordinator.core.model.load_checkpoint import (
    CHUNK_BYTES_MAX,
    CHUNKS_MAX,
    LoadCheckpoint,
    SavedLoads,
)
from coordinator.core.state.transaction import Transaction


def record(txn: Transaction, command: RecordLoads) -> Outcome:
    """Append a chunk. Chunk 0 discards any incomplete checkpoint."""
    saved, name = txn.base.saved_loads, txn.base.info.name
    if len(command.chunk) > CHUNK_BYTES_MAX:
        return Refused(Reason.INVALID, f"a chunk has at most {CHUNK_BYTES_MAX} bytes")
    chunks: tuple[bytes, ...] = ()
    if command.number != 0:
        partial = saved.partial
        if partial is None or (partial.at_ms, len(partial.chunks)) != (
            command.sweep_ms,
            command.number,
        ):
            return Refused(Reason.CONFLICT, f"chunk {command.number} is out of sequence")
        chunks = partial.chunks
    if len(chunks) >= CHUNKS_MAX:
        return Refused(Reason.QUOTA_EXCEEDED, f"a checkpoint has at most {CHUNKS_MAX} chunks")
    checkpoint = LoadCheckpoint(command.sweep_ms, (*chunks, command.chunk))
    past = saved.past if command.point is None else append_point(saved.past, command.point)
    txn.loads = (
        SavedLoads(complete=checkpoint, past=past)
        if command.is_last
        else SavedLoads(saved.complete, partial=checkpoint, past=past)
    )
    return Applied(resource=name)
