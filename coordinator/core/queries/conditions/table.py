"""The conditions of a namespace. The check, `status`, the dashboard and the alerts derive from it.

A new row must be a notice at most, unless only a new option can cause it: a released `shardctl`
fails every check, and so blocks restart loops, for a warning whose kind it does not know.
"""

from typing import Final

from coordinator.core.queries.conditions import (
    assignment,
    balancing,
    blame,
    drains,
    executors,
    failed_jobs,
    health_checks,
    imports,
    messages,
    vanished,
    wakes,
)
from coordinator.core.queries.conditions.model import Alert, Condition, Severity
from coordinator.core.queries.failures import MEMORY_ADVICE

_FIX_TASK: Final = "Fix the error: see `{ctl} shard list --health failing`. Tasks are retried."
_FIX_JOB: Final = (
    "Fix the error: see `{ctl} job list JOB`. To retry at once, run `{ctl} job run JOB KEY`."
)

CONDITIONS: Final = (
    Condition(
        "failover",
        assignment.paused_failover,
        Severity.BLOCKING,
        Alert("MassFailure", "page", reads_hold=False),
        {
            "waiting": "Start replacements, wait for mass_failure_hold_s, or run `{proceed}`.",
            "lacks_room": "Start more executors, or accept the overload with `{proceed}`.",
            "indefinite": "If the silent executors are dead, run `{proceed}`. If they are alive"
            " with on_lease_loss=continue, that makes their shards run twice.",
        },
    ),
    Condition(
        "unreachable",
        blame.unreachable_workers,
        Severity.BLOCKING,
        Alert("WorkersUnreachable", "page", reads_hold=False),
        {
            "no_response": "Allow these TCP connections: check the firewalls at both ends, and"
            " the routes. Workers return by themselves after the repair.",
            "too_wide": "Allow TCP connections between all workers: check firewalls, routes and"
            " the addresses that the workers advertise.",
            "closed_port": "Let routers connect to these ports for calls: check the firewalls, and"
            " SHARDCTL_PEER_HOST, SHARDCTL_PEER_PORT, SHARDCTL_ADVERTISE_HOST and"
            " SHARDCTL_ADVERTISE_PORT of those executors. Restart any whose address has changed.",
            "some_routers": "Check the firewalls and routes of these routers. If they are outside"
            " the executors' network, set SHARDCTL_ADVERTISE_HOST on the executors.",
            "returning": "No action is needed.",
        },
    ),
    Condition(
        "failing",
        blame.failing_shards,
        Severity.WARNING,
        Alert("ShardsFailing", "page", for_minutes=1, reads_hold=False),
        {"failing": _FIX_TASK, "tasks_failing": _FIX_TASK, "job_widespread": _FIX_JOB},
    ),
    Condition(
        "jobs_failing",
        failed_jobs.failing_jobs,
        Severity.NOTICE,
        Alert("JobsFailing", "ticket", for_minutes=5),
        {"jobs_failing": _FIX_JOB},
    ),
    Condition(
        "task_restarts",
        blame.restarting_shards,
        Severity.NOTICE,
        alert=None,
        remedies={
            "task_restarts": "See `{ctl} shard show KEY`. If the task works between its failures,"
            " mark its work with `in_use()`."
        },
    ),
    Condition(
        "slow_start",
        executors.slow_starts,
        Severity.WARNING,
        Alert("StartSlow", "ticket"),
        {
            "slow_start": "Find out what the start waits for: see `{ctl} shard list --health"
            " starting` and the owner's log."
        },
    ),
    Condition(
        "long_job",
        executors.long_work,
        Severity.NOTICE,
        Alert("WorkRunsLong", "ticket"),
        {
            "long_job": "See `{ctl} shard show KEY`. If the work hangs, give its calls a timeout,"
            " and restart its executor."
        },
    ),
    Condition(
        "jobs_late",
        executors.late_jobs,
        Severity.NOTICE,
        Alert("JobsLate", "ticket", for_minutes=5),
        {
            "jobs_late": "See `{ctl} job list`. If runs wait for slots, add executors, or raise"
            " their max_concurrent_jobs.",
            "long_run": "If that run hangs, give its calls a timeout, and restart its executor."
            " `{ctl} job list JOB` shows the shards that are late.",
        },
    ),
    Condition(
        "wakes_late",
        wakes.late_wakes,
        Severity.NOTICE,
        Alert("WakesLate", "ticket", for_minutes=5),
        {
            "wakes_lack_executors": "Start, undrain or uncordon an executor.",
            "wakes_lack_room": "Raise max_shards, or shorten the idle timeout.",
            "wakes_queued": "See `{ctl} shard wakes`, and `{ctl} shard list --health starting`."
            " Add executors or places, or make their starts faster.",
        },
    ),
    Condition(
        "wakes_full",
        wakes.full_wakes,
        Severity.NOTICE,
        alert=None,
        remedies={
            "wakes_full": "See `{ctl} shard wakes`. Let `wake_in` return None for keys without"
            " work, or divide the keys among several namespaces."
        },
    ),
    Condition(
        "messages_overdue",
        messages.overdue_messages,
        Severity.NOTICE,
        Alert("MessagesOverdue", "ticket", for_minutes=5),
        {
            "messages_overdue": "Fix the error, or start the receiver's executors: see `{ctl}"
            " message list --database URL`. The messages are retried."
        },
    ),
    Condition(
        "messages_dead",
        messages.dead_messages,
        Severity.NOTICE,
        Alert("MessagesDead", "ticket", for_minutes=1),
        {
            "messages_dead": "See `{ctl} message list --database URL`. Fix the error, and run"
            " `{ctl} message retry ID --database URL`, or `drop` instead of `retry`."
        },
    ),
    Condition(
        "executor_warning",
        executors.warnings,
        Severity.WARNING,
        Alert("ExecutorWarning", "ticket", for_minutes=5),
        {"executor_warning": "See that executor's log."},
    ),
    Condition(
        "executor_notice",
        executors.notices,
        Severity.NOTICE,
        alert=None,
        remedies={"executor_notice": "See that executor's log."},
    ),
    Condition(
        "store_failing",
        blame.failing_stores,
        Severity.BLOCKING,
        Alert("StoreFailing", "page", for_minutes=1),
        {
            "store_failing": "Repair the database, or those workers' settings or connection to"
            " it. Do not restart a worker with unsaved changes. Cut-off workers return by"
            " themselves."
        },
    ),
    Condition(
        "unhealthy",
        health_checks.unhealthy_executors,
        Severity.WARNING,
        Alert("ExecutorUnhealthy", "page", for_minutes=1),
        {
            "unhealthy": "Repair what the check reports. `{ctl} executor list` shows each"
            " executor's error. Repaired executors return by themselves.",
            "healthy_again": "No action is needed.",
        },
    ),
    Condition(
        "unsaved",
        executors.unsaved_changes,
        Severity.BLOCKING,
        Alert("ChangesUnsaved", "page", reads_hold=False),
        {
            "unsaved": "Fix the save error in the worker's log. Do not restart it before the save"
            " succeeds: the changes would be lost."
        },
    ),
    Condition(
        "requests_failing",
        executors.failing_requests,
        Severity.WARNING,
        Alert("WorkerRequestsFailing", "page", for_minutes=3, reads_hold=False),
        {
            "requests_failing": "See `{ctl} executor list -o wide`, and the causes under"
            " ShardCoordinatorWorkerRequestsFailing in the runbook."
        },
    ),
    Condition(
        "stray",
        executors.stray_shards,
        Severity.BLOCKING,
        Alert("HeldAstray", "ticket", for_minutes=2),
        {"stray": "Restart those executors."},
    ),
    Condition(
        "stop_failed",
        executors.failed_stops,
        Severity.WARNING,
        Alert("StopFailed", "page", reads_hold=False),
        {
            "stop_failed": "See `{ctl} events list --kind stop_failed -o wide`, and repair those"
            " shards' data."
        },
    ),
    Condition(
        "executors_lost",
        executors.crashes,
        Severity.WARNING,
        Alert("ExecutorsLost", "ticket"),
        {
            "executors_lost": "See `{ctl} executor list` and those executors' logs. `superseded`"
            " in a log means that two processes have the same name: give each its own. "
            + MEMORY_ADVICE
        },
    ),
    Condition(
        "unassigned",
        assignment.unassigned,
        Severity.WARNING,
        Alert("Unassigned", "page", for_minutes=1, reads_hold=False),
        {
            "unassigned": "Start, undrain or uncordon executors. `{ctl} shard show KEY` gives the"
            " reason.",
            "not_running": "Start an executor, unless that is intended.",
        },
    ),
    Condition(
        "handoff_stuck",
        assignment.stuck_handoff,
        Severity.WARNING,
        Alert("HandoffStuck", "ticket"),
        {
            "handoff_stuck": "See `{ctl} shard list --state releasing -o wide`. If a stop hangs,"
            " restart its executor."
        },
    ),
    Condition(
        "drain_blocked",
        drains.stalled_drains,
        Severity.NOTICE,
        alert=None,
        remedies={
            "drain_blocked": "Unpin its shards, or add an executor that may run them: see `{ctl}"
            " drain list` and `{ctl} drain show ID`.",
            "moved_shards_fail": "Fix the error in `{ctl} shard list --health failing`, or undrain."
            " Otherwise, the drain moves further shards every 5 minutes.",
        },
    ),
    Condition(
        "import",
        assignment.unfinished_import,
        Severity.BLOCKING,
        alert=None,
        remedies={
            "restoring": "If the restore was interrupted, run `shardctl backup restore FILE` again."
            " To continue without the rest of the backup, run `{ctl} backup abandon`.",
            "not_joined": "Start each of them once the process that it replaces has stopped. After"
            " the wait, other executors get the shards, which then run twice if an old process"
            " still runs them. If none does, you can import again with `--join-timeout 1s`.",
        },
    ),
    Condition(
        "import_unmatched",
        imports.unmatched_executors,
        Severity.NOTICE,
        Alert("ImportUnmatched", "ticket", for_minutes=1),
        {
            "import_unmatched": "If a name in `{ctl} executor list` is wrong, restart that executor"
            " under its imported name. First stop the old process of that name, or its shards run"
            " twice."
        },
    ),
    Condition(
        "join_refused",
        assignment.refused_join,
        Severity.BLOCKING,
        alert=None,
        remedies={
            "join_refused": "Remove that cause, or start fewer executors. Refused executors retry."
        },
    ),
    Condition(
        "memory_units",
        assignment.mixed_memory_units,
        Severity.NOTICE,
        alert=None,
        remedies={
            "memory_units": "`memory_limit` reports bytes. Run `{set}"
            " max_memory_per_executor=null`, or give that and default_shard_memory in the"
            " executors' unit."
        },
    ),
    Condition(
        "no_room",
        assignment.no_room,
        Severity.BLOCKING,
        Alert("ShardsWaiting", "ticket", for_minutes=2, reads_hold=False),
        {
            "pool": "Start, undrain or uncordon an executor of the pool: see `{ctl} pool list`.",
            "max_shards": "Add executors, or raise max_shards_per_executor or the executors'"
            " max_shards.",
            "max_memory": "`{ctl} executor list` shows each executor's memory. Add executors, or"
            " give them more memory and raise their memory_limit or max_memory, or the policy's"
            " max_memory_per_executor. If a shard is smaller at its start, run `{ctl} shard drain"
            " KEY --reason TEXT`, and then `{ctl} shard undrain KEY`. With memory_limit, sizes are"
            " estimates that include memory which the shards share, such as a model or a cache:"
            " load that before the executor joins, or remove the option.",
        },
    ),
    Condition(
        "misplaced",
        assignment.misplaced,
        Severity.BLOCKING,
        Alert("ShardsMisplaced", "ticket", for_minutes=15),
        {
            "misplaced": "They move when an eligible executor has room: see `{ctl} pool list` and"
            " `{ctl} executor list`."
        },
    ),
    Condition(
        "starts_failing",
        blame.failing_starts,
        Severity.BLOCKING,
        Alert("StartsFailing", "ticket", for_minutes=5),
        {
            "starts_failing": "Fix the start error in the executors' logs. Starts are retried,"
            " and the first success ends the hold.",
            "fenced_out": "Make sure that the other cluster's executors have stopped. Then run"
            " `shardctl cluster raise-epoch-floor EPOCH` with the highest epoch in the store.",
        },
    ),
    Condition(
        "skipped",
        balancing.skipped,
        Severity.BLOCKING,
        Alert("BalanceSkipped", "ticket", for_minutes=15),
        {
            "recovering": "Wait one lease. This is normal in a new namespace.",
            "off": "Run `{set} balancer.mode=on`.",
            "dry_run": "Run `{set} balancer.mode=on`.",
            "paused": "Run `{ctl} balance resume`.",
            "no_executors": "Start an executor.",
            "mass_failure": "It ends when the silent executors return or are failed over: see"
            " `{ctl} mass-failure status`.",
            "suspect_executor": "It ends with the executor's next heartbeat or when its lease"
            " expires: see `{ctl} executor list`.",
            "stops_failing": "Repair what the stops need: see `{ctl} events list --kind"
            " stop_failed -o wide`. Balancing tries one shard within five minutes, and resumes if"
            " stops work.",
            "mixed_versions": "Finish the deploy, wait for mixed_version_hold_s, or run `{ctl}"
            " balance now`.",
            "restarting": "It ends by itself, soon after the last executor has joined.",
            "stale_data": "If shards keep starting and ending, the new ones are not measured yet,"
            " and urgent moves continue. Otherwise, report load from every executor, or run"
            " `{set} balancer.by=count`.",
            "listening": "It ends by itself. To balance at once, run `{ctl} balance now`.",
            "recent_moves": "No action is needed: the gap narrows as moves become rarer, and"
            " does not apply to full or added executors. To level the load once, run `{ctl}"
            " balance now`.",
            "quiet": "No action is needed: moves start when load rises. To level it anyway, run"
            " `{set} balancer.quiet_mark=0.001`.",
            "nothing_worth_it": "No action is needed while the executors keep up with their work.",
            "below_high_mark": "No action is needed: moves start when an executor passes"
            " balancer.high_mark. To level the load once, run `{ctl} balance now`.",
        },
    ),
    Condition(
        "blocked",
        balancing.blocked,
        Severity.BLOCKING,
        Alert("Blocked", "ticket", for_minutes=30, reads_hold=False),
        {
            "floor": "Split the dominant shards, or add a larger executor. `{ctl} shard list"
            " --sort load` shows the heaviest.",
            "capacity": "If it is too busy, add an executor: see `{ctl} balance capacity`.",
            "pinned": "Run `{ctl} shard unpin KEY`.",
            "cooldown": "Wait, or lower balancer.cooldown_s.",
            "busy": "If the work is long polls, name them in the middleware's `long_polls`, or let"
            " them wait outside `in_use()`. Otherwise wait for it to end. `{ctl} shard move KEY"
            " --to EXECUTOR` moves a shard even if it is busy.",
            "budget": "Wait, or raise the limits on moves that you have set. For faster fine"
            " tuning, raise balancer.move_budget_ratio and set balancer.budget_scope=tuning.",
            "ramp_up": "No action is needed: the moves continue by themselves.",
            "in_flight": "Wait. If this lasts, see `{ctl} shard list --health starting`.",
            "failing_shards": "Fix the error: see `{ctl} shard list --health failing`.",
            "failed_stop": "Repair what the stops need: see `{ctl} events list --kind stop_failed"
            " -o wide`. A shard whose stop has failed stays for 15 minutes, unless you run `{ctl}"
            " shard move KEY --to EXECUTOR`.",
            "no_target": "Add, undrain or uncordon an executor: see `{ctl} executor list`. If one"
            " has room, `{ctl} shard show KEY` says why it cannot take a shard.",
            "ceiling": "Add executors or raise the ceilings: see `{ctl} pool list`.",
            "memory": "Add executors, or give them more memory. If the shards themselves are small,"
            " `{ctl} balance now` moves them anyway.",
        },
    ),
    Condition(
        "capacity",
        balancing.too_few_executors,
        Severity.WARNING,
        Alert("CapacityShort", "ticket", for_minutes=15),
        {"too_few": "Add executors: see `{ctl} balance capacity`."},
    ),
    Condition(
        "parked",
        blame.broken_shards,
        Severity.WARNING,
        Alert("Poison", "ticket", reads_hold=False),
        {
            "poison": "See `{ctl} shard list --health failing`, and fix the cause."
            " To retry at once, run `{ctl} shard undrain KEY`."
        },
    ),
    Condition(
        "backed_off",
        blame.backed_off_executors,
        Severity.BLOCKING,
        Alert("ExecutorBackedOff", "ticket", for_minutes=10),
        {
            "failed_starts": "Fix the error in the executor's log. A successful probe ends the"
            " hold. If none is under way, a restart of the executor brings it forward.",
            "crashes": "Fix the crash in the executor's log. A successful probe ends the hold."
            " If none is under way, `{ctl} shard move KEY --to EXECUTOR` begins one. "
            + MEMORY_ADVICE,
            "crashes_in_service": "Fix the crash in the executor's log. Until then, add executors"
            " that can take its shards. They do so at its next crash. " + MEMORY_ADVICE,
        },
    ),
    Condition(
        "load_vanished",
        vanished.vanished_loads,
        Severity.NOTICE,
        alert=None,
        remedies={
            "load_vanished": "Check the executor's log for errors that its code catches. If it is"
            " broken, run `{ctl} executor drain NAME --reason TEXT`. If it is healthy, no action"
            " is needed, and `{ctl} balance now` fills it."
        },
    ),
    Condition(
        "saturated",
        balancing.saturation,
        Severity.BLOCKING,
        Alert("ExecutorsSaturated", "ticket", for_minutes=15),
        {
            "no_relief": "Add executors or split the heaviest shards: see `{ctl} balance"
            " capacity`.",
            "by_count": "Report loads and run `{set} balancer.by=auto`, or add executors.",
            "relievable": "Moves can relieve them. If this lasts, see in `{ctl} balance plan`"
            " which moves are rejected.",
            "shared_wait": "The wait shrinks when that stops. If moved shards have cold caches,"
            " pass the cost of a move to the executors as `move_cost_s`, or use handoff.warmup.",
        },
    ),
)
