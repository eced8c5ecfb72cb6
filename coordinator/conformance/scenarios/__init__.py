"""All scenarios, in the order of their rules."""

from typing import Final

from coordinator.conformance.scenarios import assignments, handoffs, leases, pauses

SCENARIOS: Final = (
    leases.slow_renewal,
    leases.late_first_lease,
    leases.proxy_responses,
    leases.error_responses,
    leases.only_polls,
    leases.shorter_lease,
    leases.older_renewal,
    pauses.pause,
    pauses.renewal_after_pause,
    leases.silent_nodes,
    leases.stalled_body,
    leases.silent_in_release,
    leases.silent_in_leave,
    leases.not_renewed,
    assignments.set_before_not_renewed,
    assignments.older_set,
    assignments.other_cluster,
    assignments.restored_lease,
    assignments.rejoin,
    handoffs.release,
    handoffs.release_in_stop,
    handoffs.release_in_start,
    handoffs.leave,
    handoffs.evicted,
    handoffs.superseded,
    assignments.released_epoch,
    assignments.unconfirmed_release,
    assignments.released_before_loss,
    handoffs.restart,
    handoffs.same_name,
    assignments.unlisted_shard,
    assignments.prepare,
    assignments.new_epoch,
    leases.failover,
)
