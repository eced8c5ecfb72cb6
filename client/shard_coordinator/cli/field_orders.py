"""The order in which `shardctl` prints the fields of one item, with related ones together.

A response has the field order of the library's view, where each new field goes last so that
positional arguments keep their meaning. Fields that are not listed here are printed after those
that are, in the response's order.
"""

from typing import Final

BALANCE: Final = (
    "mode by urgent urgent_for term holds paused paused_reason pause executors hottest"
    " hottest_executor mean coldest coldest_executor max_over_mean spread best_possible gap"
    " static_hash static_ring static_hash_hottest dominant blocked blocked_why skipped skipped_why"
    " saturated last_pass"
)
CAPACITY: Final = "demand executors capacity has_capacity"
CLUSTER: Final = (
    "cluster_id node leader leader_api term has_quorum leader_contact_age_s commit_index"
    " applied_index storage storage_fault is_outvoted config_faults warnings notices config_notes"
    " tokens_id has_fast_path log_entries log_bytes snapshot_index snapshot_bytes snapshot_age_s"
    " digest format missing_namespaces alarms"
)
DRAIN: Final = (
    "id target reason by since until finished_at state result shards_left shards_moved shards_lost"
    " shards_starting starting shards_failing shards_failed_once backed_off"
)
EXECUTOR: Final = (
    "executor status incarnation host address call_address zone version labels pool max_shards"
    " max_memory memory"
    " capacity load owned_load utilisation recent_load recent_utilisation silent backed_off cut_off"
    " health_error traffic shards starting failing restarts restarted_at problem releasing waiting"
    " heartbeat_age_s process"
)
NAMESPACE: Final = (
    "namespace kind shard_count policy policy_version executors shards recovering created_at"
)
PLAN: Final = "by urgent"
SHARD: Final = (
    "key state health failures running_s oldest_job_s child_error last_error executor host epoch"
    " next load memory pool pinned pinned_until pin_reason parked parked_by parked_until strikes"
    " retiring temporary overdue waiting cooldown_left_s reserved previous since why next_why"
)
