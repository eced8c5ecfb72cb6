"""The table of faults, reminders and harmless events. Each function causes one on a healthy site.

A function that yields also repairs its fault after that, and every page must then end. Alerts are
named without their common prefix.
"""

import asyncio
import itertools
import shutil
import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import aiohttp

from coordinator.core.failures.health.retries import PROOF_S
from shard_coordinator import ShardRecord, views
from tests.ports import free_port
from tests.rig.nodes import make_certificates
from tests.system.faults.executor import Behaviour
from tests.system.faults.site import KEYS, NAMESPACE, WAIT_S, Site
from tests.waiting import until

ORDERS = f"/v1/namespaces/{NAMESPACE}"


@dataclass(frozen=True)
class Row:
    """One event, and what operators must be told."""

    run: Callable
    alerts: tuple[str, ...]
    """The alerts that must fire. No other may page."""
    warning: str
    """Words that `shardctl cluster check` must print."""
    minutes: int
    """For how long the state lasts in Prometheus."""
    site: dict
    """The arguments of `running_site`."""


FAULTS: dict[str, Row] = {}
REMINDERS: dict[str, Row] = {}
"""States in which nothing fails yet. The check stays OK, because restart loops wait for it."""
HARMLESS: dict[str, Row] = {}


def _add_to(table, *alerts: str, warning: str = "", minutes: int = 6, **site):
    def add(run):
        table[run.__name__] = Row(run, alerts, warning, minutes, site)
        return run

    return add


fault, reminder, harmless = (partial(_add_to, table) for table in (FAULTS, REMINDERS, HARMLESS))


def with_loads(each: float, **others: float) -> Behaviour:
    """Shards report the load `each`. `shard_0=2.0` gives shard 0 another."""
    own = {name.removeprefix("shard_"): load for name, load in others.items()}
    return Behaviour(loads=dict.fromkeys(KEYS, each) | own)


async def restart_node(site: Site, name: str) -> None:
    await site.nodes.terminate(name)
    await site.nodes.start(name)
    await site.nodes.wait_until_ready(site.nodes.names)


async def send_heartbeat(site: Site, sequence: int, shards: dict, **fields) -> None:
    """Act as a hand-written executor."""
    body = {"incarnation": "i1", "sequence": sequence, "joining": sequence == 1, "shards": shards}
    await site.nodes.request_node("n1", "POST", f"{ORDERS}/executors/own/heartbeat", body | fields)


# Nodes


@fault("NoLeader", "NodeDown", "NodeBehind", "RequestsFailing", warning="no quorum", size=3)
async def two_nodes_are_killed(site):
    await site.start_fleet(2)
    for name in ("n2", "n3"):
        await site.nodes.kill(name)
    yield
    for name in ("n2", "n3"):
        await site.nodes.start(name)
    await site.wait_for_owners(["e1", "e2"])


@fault("NodeDown", "PeerUnlinked", "QuorumAtRisk", warning="not reachable: n3", minutes=11, size=3)
async def one_node_is_killed(site):
    await site.nodes.kill("n3")
    yield
    await site.nodes.start("n3")


@fault("Quarantined", "NoLeader", warning="n3 reports no quorum", size=3)
async def node_loses_its_journal_while_another_is_down(site):
    for name in ("n2", "n3"):
        await site.nodes.kill(name)
    shutil.rmtree(site.nodes.journal_dir("n3"))
    await site.nodes.start("n3")
    yield
    await site.nodes.start("n2")


@fault("LeaderFlapping", warning="gaining and losing the leadership", size=3)
async def leadership_keeps_changing(site):
    names = itertools.cycle(["n1", "n2"])
    path = "/v1/cluster/transfer-leadership"
    site.repeat(lambda: site.nodes.request_node("n3", "POST", path, {"to": next(names)}), 0.3)


@fault("DiskFault", warning="n3 cannot write its journal", size=3)
async def disk_is_full(site):
    defect = site.set_defect("n3", "full_disk")
    await site.nodes.create_namespace_with_retries(NAMESPACE)
    yield
    defect.unlink()


@fault("DiskFault", warning="was deleted, moved or replaced")
async def journal_is_moved(site):
    (journal,) = site.folder.rglob("journal.sqlite")
    moved = journal.parent.rename(site.folder / "moved")
    yield
    moved.rename(journal.parent)


@fault("NodeDown", warning="not reachable: n3", size=3)
async def journal_loses_a_file(site):
    await site.operator.create_namespace(NAMESPACE)
    await until(site.nodes.replicas_are_equal, WAIT_S)
    await site.nodes.kill("n3")
    (site.nodes.journal_dir("n3") / "journal.sqlite-wal").unlink()
    assert "cannot start" in await site.nodes.start_and_expect_failure("n3")
    yield
    site.nodes.journal_dir("n3").rename(site.folder / "damaged")  # as the runbook says
    await site.nodes.start("n3")


@fault("Diverged", warning="have different states", size=3)
async def node_applies_an_entry_wrongly(site):
    await site.start_fleet(2)
    await site.operator.transfer_leadership("n1")
    site.set_defect("n3", "wrong_rule")
    await site.operator.cordon_executor(NAMESPACE, "e1", reason="test")
    await site.wait_for_series("state_is_outvoted")
    await site.nodes.wait_for_log("n1", "command=ReissueEpochs")
    await until(lambda: not site.recording.has("claims_open"), WAIT_S)  # the recovery has ended
    await site.wait_for_scrapes(2)


@fault("LoopLate", warning="event loop keeps stalling", minutes=12)
async def node_is_starved_of_cpu(site):
    async def pause():
        site.nodes.send_signal("n1", signal.SIGSTOP)
        try:
            await asyncio.sleep(0.4)
        finally:
            site.nodes.send_signal("n1", signal.SIGCONT)

    site.repeat(pause, every_s=0.4)


@fault("DiskSlow", "CommitsSlow", warning="WARNING: n1: its disk takes over", minutes=12)
async def disk_is_slow(site):
    site.set_defect("n1", "slow_disk")
    paths = (f"/v1/namespaces/new{number}" for number in itertools.count())
    site.repeat(lambda: site.nodes.request_node("n1", "PUT", next(paths), {"kind": "open"}), 0.1)


@fault("NearLimit", warning="near its limit", extra_settings="[limits]\nwatch_waiters = 10\n")
async def long_polls_near_their_limit(site):
    await site.operator.create_namespace(NAMESPACE)
    for _ in range(9):

        async def follow():
            async for _ in site.operator.watch_events(NAMESPACE):
                pass

        site.repeat(follow, every_s=0)


@fault("HeartbeatsRefused", warning="of the heartbeats", minutes=12)
async def two_processes_share_an_incarnation(site):
    await site.start_fleet(1)
    sequences = itertools.count(1)
    site.repeat(lambda: send_heartbeat(site, next(sequences), {}), every_s=0.5)
    await site.wait_for_scrapes(2)
    site.repeat(lambda: send_heartbeat(site, 2, {}), every_s=0.5)


@fault("TurnedAway", warning="rejecting a client's token", minutes=14, has_tokens=True)
async def client_has_a_revoked_token(site):
    async def request():
        url, headers = f"{site.nodes.urls[0]}/v1/namespaces", {"Authorization": "Bearer revoked"}
        async with aiohttp.request("GET", url, headers=headers):
            pass

    site.repeat(request, every_s=0.3)


@fault("ErrorsLogged", warning="tokens.toml", has_tokens=True)
async def tokens_file_is_damaged(site):
    with (site.folder / "tokens.toml").open("a") as tokens:
        tokens.write("junk[\n")
    site.nodes.send_signal("n1", signal.SIGHUP)


@reminder("CertificateEnds", minutes=11, has_tls=True)
async def certificate_expires_in_three_days(site):
    make_certificates(site.folder / "certs", "localhost", days=3)
    site.nodes.send_signal("n1", signal.SIGHUP)


@reminder("CpuHeadroomLow", minutes=16)
async def leader_is_near_its_cpu_limit(site):
    site.set_defect("n1", "low_cpu_limit")


@reminder("VersionsMixed", minutes=130, size=3)
async def upgrade_is_left_unfinished(site):
    site.set_defect("n3", "other_version")
    await restart_node(site, "n3")


@reminder("SeriesLeftOut", minutes=16)
async def namespaces_exceed_the_series_limit(site):
    for number in range(101):
        await site.operator.create_namespace(f"tenant{number}")


@harmless(size=3)
async def nodes_restart_one_by_one(site):
    await site.start_fleet(3)
    for name in site.nodes.names:
        await restart_node(site, name)
        await site.wait_for_check()


@harmless(size=3)
async def leader_crashes_and_restarts(site):
    await site.start_fleet(3)
    leader = await site.nodes.wait_for_leader()
    await site.nodes.kill(leader)
    await site.nodes.start(leader)


@harmless(size=3)
async def load_balancer_looks_for_the_leader(site):
    for name in site.nodes.names:
        site.repeat(partial(site.nodes.request_node, name, "GET", "/leader"), every_s=0.5)
    await site.wait_for_scrapes(8)


# Shards


@fault("DoubleOwned", "HeldAstray", warning="Shards that run twice: 0")
async def executor_ignores_its_assignments(site):
    await site.start_fleet(1, balancer={"mode": "off"})
    sequences, held = itertools.count(1), {"0": {"epoch": 1}}
    site.repeat(lambda: send_heartbeat(site, next(sequences), held), every_s=0.5)
    yield
    held.clear()


@fault("StopFailed", warning="state may be lost")
async def stop_cannot_save(site):
    await site.start_fleet(2)
    site.set_behaviour("e1", Behaviour(has_failing_stops=True))
    await site.operator.drain_executor(NAMESPACE, "e1", reason="test")
    await site.wait_for_owners(["e2"])


@fault("Unassigned", warning="12 shard(s) have no owner")
async def last_executor_is_killed(site):
    await site.start_fleet(1)
    await site.processes.kill("e1")
    yield
    await site.start_executor("e2")


@harmless()
async def executor_of_a_pinned_shard_exits(site):
    await site.start_fleet(2)
    await site.operator.pin_shard(NAMESPACE, (await site.keys_of("e1"))[0], "e1", reason="test")
    await site.processes.terminate("e1")
    await site.wait_for_owners(["e2"])


@fault("MassFailure", "HeartbeatsLate", warning="failover is paused")
async def most_executors_freeze(site):
    await site.start_fleet(4, mass_failure_hold_s=600)
    for name in ("e1", "e2", "e3"):
        site.processes.send_signal(name, signal.SIGSTOP)
    yield
    for name in ("e1", "e2", "e3"):
        site.processes.send_signal(name, signal.SIGCONT)


@fault("HandoffStuck", warning="handoff has been in progress")
async def stop_hangs(site):
    await site.start_fleet(2, handoff={"release_timeout_s": 600})
    site.set_behaviour("e1", Behaviour(has_hanging_stops=True))
    await site.operator.move_shard(NAMESPACE, (await site.keys_of("e1"))[0], "e2", reason="test")
    yield
    site.set_behaviour("e1", Behaviour())


@fault("Poison", warning="are retried. 3: ConnectionError")
async def one_shard_never_starts(site):
    await site.create_namespace()
    for name in ("e1", "e2", "e3"):
        site.set_behaviour(name, Behaviour(failing_starts=["3"]))
        await site.start_executor(name)


@fault("ExecutorsLost", warning="crashed 3 times")
async def three_executors_crash_and_restart_at_once(site):
    await site.start_fleet(3)
    for name in ("e1", "e2", "e3"):
        await site.processes.kill(name)
        await site.start_executor(name)
        await site.wait_for_scrapes(3)
    await site.wait_for_scrapes(6)


@fault("ShardsFailing", warning="the database is down")
async def every_task_keeps_failing(site):
    await site.start_fleet(2, Behaviour(has_task=True))
    for name in ("e1", "e2"):
        site.set_behaviour(name, Behaviour(has_task=True, failing_tasks=KEYS))
    await site.wait_for_check("keep failing")  # the executor that fails first is briefly blamed
    yield
    for name in ("e1", "e2"):
        site.set_behaviour(name, Behaviour(has_task=True))


@fault("Poison", warning="1 shard(s) fail on any executor")
async def one_task_always_fails(site):
    await site.start_fleet(2, Behaviour(has_task=True))
    for name in ("e1", "e2"):
        site.set_behaviour(name, Behaviour(has_task=True, failing_tasks=["3"]))
    await site.wait_for_check("keep failing")


@fault("ShardsFailing", "Poison", warning="11 of 12 shard(s) keep failing")
async def outage_follows_a_task_that_always_fails(site):
    await one_task_always_fails(site)
    await site.wait_for_check("fail on any executor")
    for name in ("e1", "e2"):
        site.set_behaviour(name, Behaviour(has_task=True, failing_tasks=KEYS))


@fault("ExecutorWarning", warning="the key list is unreadable")
async def executor_reports_a_problem(site):
    await site.start_fleet(1, balancer={"mode": "off"})
    sequences, warning = itertools.count(1), "the key list is unreadable"
    site.repeat(lambda: send_heartbeat(site, next(sequences), {}, warning=warning), every_s=0.5)


@fault("StartSlow", warning="slow_start hold")
async def start_hangs(site):
    await site.create_namespace()
    site.set_behaviour("e1", Behaviour(hanging_starts=["3"]))
    await site.start_executor("e1")
    yield
    site.set_behaviour("e1", Behaviour())


@fault("ExecutorsLost", warning="crashed 3 times")
async def three_executors_are_lost_one_by_one(site):
    await site.start_fleet(4, poison_threshold=None)
    for lost in range(1, 4):
        await site.processes.kill(f"e{lost}")
        await site.wait_for_owners([f"e{number}" for number in range(lost + 1, 5)])


async def _run_until_hold(site, behaviour, kind):
    await site.create_namespace()
    site.set_behaviour("e1", behaviour)
    await site.start_executor("e1")

    async def is_held():
        return any(hold.kind == kind for hold in await site.operator.holds())

    await until(is_held, 30 + WAIT_S)


@fault("ShardsFailing", "WorkRunsLong", warning="Job sync fails")
async def every_job_hangs_beyond_its_timeout(site):
    await _run_until_hold(site, Behaviour(has_job=True, hanging_work=KEYS), "failing")
    yield
    site.set_behaviour("e1", Behaviour())


@reminder("JobsFailing")
async def a_job_fails_for_one_tenant(site):
    await _run_until_hold(site, Behaviour(has_job=True, failing_jobs=["3"]), "jobs_failing")


@reminder("WorkRunsLong")
async def a_block_hangs(site):
    await _run_until_hold(site, Behaviour(has_task=True, hanging_work=["3"]), "long_job")


@reminder("JobsLate")
async def scheduled_runs_wait_for_ten_minutes(site):
    await site.start_fleet(1)
    body = {"incarnation": "i1", "late_s": 600}
    await site.nodes.request_node("n1", "POST", f"{ORDERS}/executors/e1/jobs", body)


@reminder("WakesLate")
async def a_key_is_due_without_an_executor(site):
    await site.operator.create_namespace("reminders")
    await site.operator.import_shards("reminders", [ShardRecord("ann", asleep_until_ms=1)])


@reminder("MessagesOverdue", "MessagesDead")
async def messages_are_stuck(site):
    await site.start_fleet(1, balancer={"mode": "off"})
    sequences, stuck = itertools.count(1), {"count": 1, "oldest": "'credit' for bank/bob"}
    fields = {"messages": {"overdue": stuck, "dead": stuck}}
    site.repeat(lambda: send_heartbeat(site, next(sequences), {}, **fields), 0.5)


@reminder("DrainLeftOver", "PauseLeftOver", minutes=24 * 60 + 10)
async def drain_and_pause_are_forgotten(site):
    await site.start_fleet(2)
    await site.operator.drain_executor(NAMESPACE, "e1", reason="test")
    await site.operator.pause_balance(NAMESPACE, reason="test")


@harmless()
async def executors_are_deployed_one_by_one(site):
    await site.start_fleet(3)
    for name in ("e1", "e2", "e3"):
        await site.processes.terminate(name)
        await site.start_executor(name, version="2")
        await site.wait_for_scrapes(2)


@harmless()
async def one_executor_crashes(site):
    await site.start_fleet(3)
    await site.processes.kill("e1")
    await site.wait_for_owners(["e2", "e3"])


@harmless()
async def host_is_drained_and_returns(site):
    await site.start_fleet(2)
    await site.operator.drain_host(NAMESPACE, "e1", reason="test")
    await site.wait_for_owners(["e2"])
    await site.operator.undrain_host(NAMESPACE, "e1")


# Web workers


@fault("WorkersUnreachable", warning="cannot reach w3")
async def worker_advertises_a_closed_port(site):
    await site.start_web_fleet()
    await site.start_worker("w3", peer_port=free_port(), advertise_port=free_port())
    await site.wait_for_check("Cut off")
    await site.wait_for_owners(["w1-0", "w2-0"])
    await site.wait_for_scrapes(6)  # for the requests that were waiting


@fault("StoreFailing", warning="1 of 2 workers cannot use their store: w2-0")
async def host_loses_the_database(site):
    await site.start_web_fleet()
    site.links["w2"].is_passing.clear()
    await site.wait_for_owners(["w1-0"])
    await site.wait_for_scrapes(2)  # the next heartbeat tells the worker
    assert [await site.call(name, "GET", "/ready") for name in ("w1", "w2")] == [200, 503]
    assert {await site.call("w2", "POST", f"/count/k{n}") for n in range(20)} == {200}
    await site.wait_for_scrapes(3)  # for the counts of the last errors
    yield
    site.links["w2"].repair()
    await until(site.are_workers_ready, WAIT_S)


@fault(
    "StoreFailing",
    "ChangesUnsaved",
    "WorkerRequestsFailing",
    warning="Changes have been unsaved",
)
async def host_with_an_unsaved_change_loses_the_database(site):
    await site.start_web_fleet()
    key, shard = await site.find_key("w2-0")
    assert await site.call("w2", "POST", f"/count/{key}") == 200
    site.links["w2"].refuse()
    assert await site.call("w2", "POST", f"/count/{key}") == 503  # the change stays in memory
    site.repeat(lambda: site.call("w1", "POST", f"/count/{key}"), every_s=0.5)
    await until(partial(site.has_only, "w2-0", [shard]), WAIT_S)
    await site.wait_for_scrapes(6)
    assert await site.has_only("w2-0", [shard])


@fault("StoreFailing", warning="password authentication failed")
async def new_worker_has_a_wrong_password(site):
    await site.start_web_fleet()
    await site.start_worker("w3", password="wrong")
    statuses = set()
    while "Cut off" not in (await site.check()).out:
        statuses.add(await site.call("w3", "GET", "/ready"))
        await asyncio.sleep(0.3)
    assert statuses - {0} == {503}
    await site.wait_for_owners(["w1-0", "w2-0"])
    await site.wait_for_scrapes(3)


@fault("StoreFailing", "WorkerRequestsFailing", warning="failed in the middleware")
async def database_is_down_for_everyone(site):
    await site.start_web_fleet()
    for link in site.links.values():
        link.refuse()
    await site.wait_for_check("2 of 2 workers cannot use their store")
    owners = await site.owners()
    await site.wait_for_scrapes(12)
    assert await site.are_workers_ready()
    assert await site.owners() == owners
    yield
    for link in site.links.values():
        link.repair()
    await site.wait_for_check()
    assert "executor_cut_off" not in site.nodes.read_log("n1")


@harmless()
async def database_restarts(site):
    await site.start_web_fleet()
    site.repeat(lambda: site.call("w1", "POST", "/count/busy"), every_s=0.2)
    await site.wait_for_scrapes(2)
    for link in site.links.values():
        link.refuse()
    await asyncio.sleep(3)
    for link in site.links.values():
        link.repair()
    await site.wait_for_scrapes(3)


@harmless()
async def client_sends_invalid_keys(site):
    await site.start_web_fleet()
    path = f"/count/{'x' * 2000}"
    assert await site.call("w1", "GET", path) == 400
    site.repeat(lambda: site.call("w1", "GET", path), every_s=0.2)
    await site.wait_for_scrapes(3)


# Balancing


@fault("StartsFailing", "Unassigned", warning="failed to start, and none started since")
async def no_shard_can_start(site):
    await site.start_fleet(2)
    site.set_behaviour("e2", Behaviour(failing_starts=KEYS))
    await site.processes.terminate("e1")
    await site.wait_for_check("have no owner")


@fault("ExecutorBackedOff", warning="no shards after failed tasks or starts: e3", minutes=11)
async def one_executor_cannot_start_shards(site):
    await site.start_fleet(2)
    site.set_behaviour("e3", Behaviour(failing_starts=KEYS))
    await site.start_executor("e3")
    # A shard that failed on e3 counts as unassigned until it has run elsewhere for PROOF_S. This
    # rig sets UNASSIGNED_S below that, so wait until the brief `unassigned` warning has ended.
    await site.wait_for_series('kind="backed_off"')
    await site.wait_for_scrapes(int(PROOF_S))


@fault("ExecutorUnhealthy", warning="the volume is read-only")
async def one_executor_fails_its_health_check(site):
    await site.start_fleet(2, Behaviour(has_task=True, is_healthy=True))
    site.set_behaviour("e2", Behaviour(has_task=True, is_healthy=False))
    await site.wait_for_owners(["e1"])
    yield
    site.set_behaviour("e2", Behaviour(has_task=True, is_healthy=True))
    await site.wait_for_owners(["e1", "e2"])


@fault("ShardsWaiting", "Unassigned", warning="shard(s) wait")
async def ceiling_leaves_no_room(site):
    await site.start_fleet(2, max_shards_per_executor=6)
    await site.processes.terminate("e1")
    await site.wait_for_check("have no owner")
    yield
    await site.start_executor("e3")


@fault("Unassigned", "ImportUnmatched", warning="have no imported shard: e1")
async def executor_joins_under_a_wrong_name(site):
    await site.create_namespace()
    rows = [ShardRecord(key=key, executor="e2") for key in KEYS]
    await site.operator.import_shards(NAMESPACE, rows, join_timeout_s=3600)
    await site.start_executor("e1")
    yield
    await site.start_executor("e2")


@fault("ShardsMisplaced", warning="run outside their pool", minutes=16)
async def pool_has_no_executor(site):
    await site.start_fleet(1)
    await site.operator.set_pool(NAMESPACE, views.Pool(name="gpu", zones=["gpu"], keys=["0"]))


@fault("BalanceSkipped", warning="Balancing is skipped", minutes=16)
async def loads_are_no_longer_reported(site):
    await site.start_fleet(2, with_loads(0.1), balancer={"smoothing_horizon_s": 2})
    await site.wait_for_scrapes(3)
    for name in ("e1", "e2"):
        site.set_behaviour(name, Behaviour())


@fault("Blocked", warning="e1 is not relieved", minutes=31)
async def pins_overload_an_executor(site):
    await site.start_fleet(2, with_loads(0.07), balancer={"smoothing_horizon_s": 2})
    for key in KEYS:
        await site.operator.pin_shard(NAMESPACE, key, "e1", reason="test")


@fault("BlockedByFloor", "ExecutorsSaturated", warning="moves cannot help", minutes=16)
async def one_shard_overloads_any_executor(site):
    await site.start_fleet(3, with_loads(0.05), balancer={"smoothing_horizon_s": 2})
    for name in ("e1", "e2", "e3"):
        site.set_behaviour(name, with_loads(0.05, shard_0=2.0))
    await site.wait_for_series('balance_blocked.*"floor"')


@fault("CapacityShort", warning="takes 4 executors (now 3)", minutes=16)
async def fleet_outgrows_its_marks(site):
    marks = {"smoothing_horizon_s": 2, "high_mark": 0.75, "low_mark": 0.65}
    await site.start_fleet(3, with_loads(0.1), balancer=marks)
    loads = {}
    for name, total in {"e1": 0.8, "e2": 0.73, "e3": 0.7}.items():
        keys = await site.keys_of(name)
        loads |= dict.fromkeys(keys, total / len(keys))
    for name in ("e1", "e2", "e3", "e4"):
        site.set_behaviour(name, Behaviour(loads=loads))
    yield
    await site.start_executor("e4")
    await site.wait_for_owners(["e1", "e2", "e3", "e4"])


@reminder("Uneven", minutes=130)
async def balancer_is_left_in_dry_run(site):
    await site.start_fleet(2, with_loads(0.05), balancer={"smoothing_horizon_s": 2})
    await site.operator.change_policy(NAMESPACE, {"balancer": {"mode": "dry_run"}})
    hot = {f"shard_{key}": 0.13 for key in await site.keys_of("e1")}
    site.set_behaviour("e1", with_loads(0.05, **hot))
    await site.wait_for_scrapes(6)


@reminder("PlanOverrun", minutes=32)
async def balancing_passes_are_slow(site):
    await site.start_fleet(1)
    site.set_defect("n1", "slow_planner")
    await site.wait_for_scrapes(7)
