"""The `durable` patch: state is synced before messages are sent, and survives a restart.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. A second
`Harness` on the same `SimDisk` is a restart, and `Harness("durable")` omits the patch. Logs are
shown as (index, term) and start with the placeholder (1, 0). `next_node_idx` is the response to an
append.

`follow` delivers an append from a leader, with entries built by `entry(index, term)`. `lead` makes
n1 the leader. `sent` returns the matching messages, and empties the whole outbox.

A patch is one of our corrections to PySyncObj, the Raft library. `SimDisk` is an in-memory disk
whose attributes show what was synced. `disk.arm(fault)` makes its next write fail: `CUT_BEFORE` and
`CUT_AFTER` cut the power before or after the write is stored. `step` runs one round of the member's
work, including the sync. `harness.machine.values` lists the applied payloads, `harness.results` the
finished proposals, and `raft.fatal` is the reason why the node must exit.
"""

import pytest

from coordinator.consensus import ConsensusError, Membership, NotLeader, OutcomeUnknown
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.storage.disk import JournalRefused
from coordinator.consensus.storage.journal import CHUNK_BYTES, DELETES_PER_STEP_MAX, Journal
from tests.consensus.cluster import Cluster, running_cluster
from tests.consensus.harness import Harness, entry
from tests.sim.disk import Fault, PowerCut, SimDisk


def request_vote(harness, peer="n2", term=5):
    """Deliver a vote request from a candidate whose log is ahead of n1's."""
    harness.receive(peer, "request_vote", term=term, last_log_index=9, last_log_term=4, stamp=term)


def step_and_take_votes(harness):
    """Run a step, and return the term of each vote that n1 sent."""
    harness.step()
    return [message["term"] for message in harness.sent(kind="response_vote")]


def stored_entries(disk):
    return [(index, term) for _, index, term in disk.load().entries]


# Sync before send.


def test_a_vote_is_synced_before_it_is_sent():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.step()
    request_vote(harness)
    assert disk.term_and_vote == (0, None)
    assert step_and_take_votes(harness) == [5]
    assert disk.term_and_vote == (5, "n2")


def test_a_restarted_node_gives_no_second_vote_in_a_term():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    request_vote(harness)
    assert step_and_take_votes(harness) == [5]
    restarted = Harness(disk=disk)
    request_vote(restarted, "n3")
    assert step_and_take_votes(restarted) == []


def test_without_durable_a_restarted_node_votes_twice():
    disk = SimDisk("n1")
    harness = Harness("durable", disk=disk)
    request_vote(harness)
    assert step_and_take_votes(harness) == [5]
    restarted = Harness("durable", disk=disk)
    request_vote(restarted, "n3")
    assert step_and_take_votes(restarted) == [5]


def test_acknowledged_entries_survive_a_restart():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.follow(term=3, entries=[entry(2, 3), entry(3, 3)])
    harness.step()
    (ack,) = harness.sent("n2", "next_node_idx")
    assert (ack["success"], ack["next_node_idx"]) == (True, 4)
    restarted = Harness(disk=disk)
    assert restarted.log() == harness.log() == [(1, 0), (2, 3), (3, 3)]
    assert (restarted.engine.term, restarted.engine.commit_index) == (3, 1)


@pytest.mark.parametrize("fault", [Fault.CUT_BEFORE, Fault.CUT_AFTER])
def test_a_crash_within_the_step_sends_nothing(fault):
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.step()
    harness.sent()
    disk.arm(fault)
    harness.follow(term=3, entries=[entry(2, 3)])
    with pytest.raises(PowerCut):
        harness.step()
    restarted = Harness(disk=disk)
    assert restarted.log() == ([(1, 0)] if fault is Fault.CUT_BEFORE else [(1, 0), (2, 3)])


def test_a_conflict_also_truncates_the_log_on_disk():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.follow(term=3, entries=[entry(2, 3), entry(3, 3), entry(4, 3)])
    harness.step()
    harness.follow(term=4, leader="n3", entries=[entry(3, 4)], prev=(2, 3))
    harness.step()
    assert stored_entries(disk) == harness.log() == [(1, 0), (2, 3), (3, 4)]


def test_only_a_leaders_appends_are_sent_before_the_sync():
    """The member passes messages that need not wait for the sync to `send_early`."""
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.lead()
    early = []

    def record_early_send(outbox):
        """Record how many entries are on disk at this moment, and the recipients."""
        early.append((len(disk.entries), sorted(outbox)))

    harness.raft.send_early = record_early_send
    stored_before = len(disk.entries)
    harness.propose(b"x")
    harness.step()
    assert early == [(stored_before, ["n2", "n3"])]  # before the local sync
    assert len(disk.entries) == stored_before + 1  # now synced
    harness.acknowledge("n2")
    harness.propose(b"y")
    harness.raft.send("n2", {"type": "probe_ack", "id": 1, "term": harness.engine.term})
    harness.step()
    _, early_recipients = early[1]
    assert early_recipients == ["n3"]  # any other message delays the peer's whole outbox
    assert {message["type"] for message in harness.sent("n2")} == {"probe_ack", "append_entries"}


def test_a_leader_counts_itself_only_for_synced_entries():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.lead()
    harness.raft.send_early = lambda _outbox: None
    committed = harness.engine.commit_index
    disk.is_full = True
    harness.propose(b"x")
    harness.step()
    harness.acknowledge("n2")  # n2 has the entry, but the leader's own sync failed
    harness.advance(0.3)
    assert harness.engine.commit_index == committed
    assert harness.results == []


def test_votes_and_new_terms_are_never_sent_before_the_sync():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    early = []
    harness.raft.send_early = early.append
    harness.step()
    request_vote(harness)
    assert step_and_take_votes(harness) == [5]
    harness.follow(term=6, entries=[entry(2, 6)])
    harness.step()
    assert harness.sent("n2", "next_node_idx")
    assert [outbox for outbox in early if outbox] == []


def test_a_sole_voter_syncs_its_new_term_before_it_sends_entries_to_a_learner():
    """A learner is a new member that receives entries but does not vote yet."""
    disk = SimDisk("n1")
    harness = Harness("pre-vote", disk=disk)
    members = Membership(1, {"n1": "n1:1", "n2": "n2:1"}, learner="n2")
    harness.raft.set_members(members, members)
    harness.sent()
    # The term on disk at the moment of each early send.
    stored_terms = []
    harness.raft.send_early = lambda outbox: stored_terms.extend(
        disk.term_and_vote[0] for _ in outbox
    )
    harness.advance(1.5)
    harness.propose()
    harness.step()
    assert set(stored_terms) == {harness.engine.term}


# Restart.


def run_leader(disk, count=30, **settings):
    """Run a member that leads, writes and compacts."""
    harness = Harness(disk=disk, **settings)
    harness.lead()
    for number in range(count):
        harness.propose(f"v{number}".encode())
        harness.step()
        harness.acknowledge("n2")
        harness.step()
    return harness


def test_a_restart_restores_the_snapshot_and_then_replays_the_rest_of_the_log():
    disk = SimDisk("n1")
    harness = run_leader(disk, compaction_min_entries=10)
    snapshot_index = harness.raft.snapshots.index
    assert snapshot_index > 10
    assert harness.log()[0][0] < snapshot_index
    restarted = Harness(disk=disk)
    assert restarted.engine.applied_index == restarted.engine.commit_index == snapshot_index
    assert restarted.machine.values == harness.machine.values[: len(restarted.machine.values)]
    assert len(restarted.machine.values) > 5
    assert restarted.log()[-1] == harness.log()[-1]
    restarted.lead()
    assert restarted.machine.values == harness.machine.values


def test_a_restarted_node_keeps_compacting():
    disk = SimDisk("n1")
    for number in range(4):
        harness = run_leader(disk, compaction_min_entries=10)
        assert len(harness.machine.values) == 30 * (number + 1)
        assert len(disk.entries) < 40  # without compaction, each run would add 31
        # The current snapshot, and one being written or deleted.
        assert len({snapshot_id for snapshot_id, _ in disk.chunks}) <= 2


def test_an_installed_snapshot_is_synced_before_it_is_acknowledged():
    disk = SimDisk("n1")
    source = run_leader(SimDisk("n2"), compaction_min_entries=10)
    encoded = bytes(source.raft.snapshots._encoded)
    harness = Harness(disk=disk)
    harness.follow(term=1)
    harness.step()
    harness.sent()
    for data, is_first, is_last in ((encoded, True, False), (b"", False, True)):
        harness.receive(
            "n2",
            "append_entries",
            term=1,
            commit_index=1,
            serialized=(data, is_first, is_last),
            stamp=1,
        )
    # Step until the snapshot is acknowledged. No earlier step starts with it on disk.
    for _ in range(20):
        harness.now += 0.03
        before = disk.snapshot
        harness.step()
        if acks := [a for a in harness.sent("n2", "next_node_idx") if a["success"]]:
            break
        assert before is None or acks
    assert acks
    assert disk.snapshot is not None
    restarted = Harness(disk=disk)
    assert restarted.machine.values == harness.machine.values
    assert restarted.machine.values
    assert restarted.engine.applied_index == harness.engine.applied_index
    assert restarted.log() == harness.log()
    assert len(restarted.log()) == 2  # a snapshot carries its last two entries


def test_a_large_snapshot_is_written_in_batches_and_deleted_once_it_is_replaced():
    disk = SimDisk("n1")
    journal = Journal(disk, disk.load())
    for index in range(1, 20):
        journal.add(b"\0", index, 1)
    journal.snapshot_storage.put(b"x" * (CHUNK_BYTES * 10), 15, at_once=False)
    steps = 0
    while journal.snapshot_storage.is_busy:
        assert disk.snapshot is None
        journal.sync()
        steps += 1
    assert steps == 3  # 10 chunks at 4 per step
    assert disk.load().snapshot == b"x" * (CHUNK_BYTES * 10)
    journal.snapshot_storage.put(b"y", 18, at_once=False)
    while journal.is_behind:
        journal.sync()
    assert disk.chunks == {(18, 0): b"y"}  # keyed by (snapshot index, chunk number)


def test_a_long_truncation_is_written_in_batches():
    disk = SimDisk("n1")
    journal = Journal(disk, disk.load())
    count = 3 * DELETES_PER_STEP_MAX
    for index in range(1, count + 1):
        journal.add(b"\0", index, 1)
    journal.sync()
    # The log must keep at least two entries. This deletes all but the last ten.
    journal.keep_tail = 2
    journal.deleteEntriesTo(count - 10)
    stored_counts = []
    while journal.is_behind:
        journal.sync()
        stored_counts.append(len(disk.entries))
    assert stored_counts == [count - DELETES_PER_STEP_MAX, count - 2 * DELETES_PER_STEP_MAX, 10]


# Quarantine: a node that starts empty may not vote until it is admitted. It sends `rejoin` with a
# nonce that identifies its new state. In a new cluster, `proceed` lists the nonces of the founding
# members and admits them. A journal is outdated if its node has since run with another nonce.


def test_only_an_empty_journal_needs_quarantine():
    disk = SimDisk("n1")
    harness = Harness(disk=disk, admitted=False)
    assert harness.raft.is_quarantined
    harness.step()
    (request, *_) = harness.sent("n2", "rejoin")
    receive_proceed(harness, request["nonce"])
    assert not harness.raft.is_quarantined
    harness.step()
    restarted = Harness(disk=disk, admitted=False, seed=2)
    assert not restarted.raft.is_quarantined
    disk.wipe()
    assert Harness(disk=disk, admitted=False, seed=3).raft.is_quarantined


def receive_proceed(harness, nonce):
    """Admit n1 as a founder with `nonce`. The nonces of n2 and n3 are all a's and all b's."""
    nonces = {"n1": nonce, "n2": "a" * 16, "n3": "b" * 16}
    harness.receive("n2", "proceed", nonces=nonces, stamp=0)


def test_an_interrupted_bootstrap_resumes_after_a_full_restart():
    disk = SimDisk("n1")
    harness = Harness(disk=disk, admitted=False)
    harness.step()
    (request, *_) = harness.sent("n2", "rejoin")
    # n2 listed this node as a founder, but all were killed before it was informed.
    restarted = Harness(disk=disk, admitted=False, seed=2)
    restarted.step()
    (second_request, *_) = restarted.sent("n2", "rejoin")
    assert second_request["nonce"] == request["nonce"]
    receive_proceed(restarted, request["nonce"])
    assert not restarted.raft.is_quarantined


def test_a_restarted_founder_resends_the_founder_list():
    disk = SimDisk("n1")
    harness = Harness(disk=disk, admitted=False)
    harness.step()
    (request, *_) = harness.sent("n2", "rejoin")
    receive_proceed(harness, request["nonce"])
    harness.step()
    restarted = Harness(disk=disk, admitted=False, seed=2)
    restarted.receive("n3", "rejoin", nonce="b" * 16, views={}, stamp=0)
    restarted.step()
    (founder_list,) = restarted.sent("n3", "proceed")
    assert founder_list["nonces"]["n1"] == request["nonce"]


def test_a_quarantined_journal_stays_quarantined_after_a_restart():
    disk = SimDisk("n1")
    harness = Harness(disk=disk, admitted=False)
    # Both peers reply as members of an existing cluster in term 7, so n1 must catch up first.
    for peer in ("n2", "n3"):
        harness.receive(
            peer,
            "rejoin_ack",
            nonce=harness.raft.engine.log.notes["nonce"],
            own=peer * 8,
            term=7,
            fresh=False,
            admitted=True,
            views={},
            stamp=7,
        )
    harness.follow(term=7, entries=[entry(2, 7)])
    harness.step()
    assert disk.term_and_vote[0] == 7
    restarted = Harness(disk=disk, admitted=False, seed=2)
    assert restarted.raft.is_quarantined
    assert (restarted.engine.term, restarted.log()) == (7, [(1, 0), (2, 7)])
    request_vote(restarted, "n3", term=7)
    assert step_and_take_votes(restarted) == []


def start_admitted_member(disk, seed=1):
    """A founding member that knows the other members' nonces."""
    harness = Harness(disk=disk, admitted=False, seed=seed)
    if harness.raft.is_quarantined:
        harness.step()
        (request, *_) = harness.sent("n2", "rejoin")
        receive_proceed(harness, request["nonce"])
    harness.step()
    harness.sent()
    return harness


def test_a_peer_with_an_outdated_journal_is_ignored_until_it_restarts_empty():
    disk = SimDisk("n1")
    start_admitted_member(disk)
    harness = start_admitted_member(disk)  # also known after a restart
    harness.receive("n2", "admitted", nonce="a" * 16, stamp=0)
    # n3 was a founder with the nonce "bbb...".
    harness.receive("n3", "admitted", nonce="f" * 16, stamp=0)
    request_vote(harness, "n3")
    assert step_and_take_votes(harness) == []
    request_vote(harness, "n2", term=6)
    assert step_and_take_votes(harness) == [6]
    harness.raft.link_closed("n3")
    harness.raft.link_opened("n3")
    harness.receive("n3", "rejoin", nonce="e" * 16, views={}, stamp=0)  # it restarted empty
    harness.step()
    assert harness.sent("n3", "rejoin_ack")


def test_a_peer_with_an_outdated_journal_is_notified():
    harness = start_admitted_member(SimDisk("n1"))
    harness.receive("n3", "admitted", nonce="f" * 16, stamp=0)
    harness.step()
    assert harness.sent("n3", "outdated")


def test_a_node_that_a_majority_calls_outdated_exits_with_advice():
    harness = start_admitted_member(SimDisk("n1"))
    harness.receive("n2", "outdated", stamp=0)
    harness.step()
    assert harness.raft.fatal is None  # n2 may be the outdated one
    harness.receive("n3", "outdated", stamp=0)
    assert "sim:n1 is outdated: this node has since run with other state" in harness.raft.fatal
    assert "move the directory aside" in harness.raft.fatal


def test_the_first_message_on_a_link_carries_the_nonce():
    disk = SimDisk("n1")
    harness = start_admitted_member(disk)
    harness.raft.link_closed("n2")
    harness.raft.link_opened("n2")
    harness.step()
    (first, *_) = harness.sent("n2")
    assert (first["type"], first["nonce"]) == ("admitted", disk.notes["nonce"])


# Unwritable disk.


def test_a_leader_with_a_full_disk_steps_down_and_sends_nothing():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    term = harness.lead()
    before = harness.log()
    # While the disk is full, n1 sends nothing and refuses proposals.
    disk.is_full = True
    harness.propose(b"late")
    harness.advance(0.3)
    assert harness.sent() == []
    assert not harness.engine.is_leader
    assert "no space" in harness.raft.disk_fault
    with pytest.raises(NotLeader):
        harness.propose(b"refused")
    confirmed = []
    # Ask n1 to confirm that it still leads.
    harness.raft.confirm(confirmed.append)
    harness.advance(0.7)
    assert harness.sent() == []
    assert harness.results == []  # the outcome is still unknown
    # With room again, it recovers and has lost no entry.
    disk.is_full = False
    harness.advance(0.6)
    assert confirmed == [None]  # None: leadership was not confirmed
    assert harness.raft.disk_fault is None
    assert harness.raft.fatal is None
    assert harness.engine.term >= term
    assert stored_entries(disk)[: len(before)] == before
    harness.lead()
    # The proposal with the unknown outcome was committed after all.
    assert harness.machine.values == ["late"]


def test_a_follower_with_a_full_disk_ignores_messages_until_there_is_room():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.follow(term=3, entries=[entry(2, 3)])
    harness.step()
    harness.sent()
    disk.is_full = True
    harness.follow(term=3, entries=[entry(3, 3)], prev=(2, 3))
    harness.step()
    harness.follow(term=9, leader="n3", entries=[entry(4, 9)], prev=(3, 3))
    request_vote(harness, "n3", term=11)
    harness.advance(1.0)
    assert harness.sent() == []
    assert harness.engine.term == 3
    disk.is_full = False
    harness.now += 0.6  # the write is retried every 0.5 s
    harness.follow(term=3, entries=[entry(3, 3)], prev=(2, 3))  # messages are still ignored
    harness.step()
    harness.follow(term=3, entries=[entry(3, 3)], prev=(2, 3))
    harness.step()
    (ack,) = harness.sent("n2", "next_node_idx")
    assert ack["next_node_idx"] == 4
    assert stored_entries(disk) == harness.log() == [(1, 0), (2, 3), (3, 3)]


@pytest.mark.parametrize("keeps", [True, False])
def test_an_io_error_is_fatal_before_anything_is_sent(keeps):
    """`keeps` is whether the failed write reached the disk."""
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.step()
    harness.sent()
    disk.arm(Fault.BROKEN, keeps=keeps)
    request_vote(harness)
    assert step_and_take_votes(harness) == []
    assert "a journal write failed" in harness.raft.fatal
    harness.advance(2.0)
    assert harness.sent() == []


class SlowDisk(SimDisk):
    """A disk whose commits advance the clock of `harness` by `took_s`."""

    harness = None
    took_s = 0.0

    def commit(self, batch):
        super().commit(batch)
        if self.harness is not None:
            self.harness.now += self.took_s


@pytest.mark.parametrize(("took_s", "is_leader"), [(0.4, True), (5.0, False)])
def test_a_short_sync_stall_keeps_the_leadership_and_a_long_one_costs_it(took_s, is_leader):
    disk = SlowDisk("n1")
    harness = Harness(disk=disk)
    harness.lead()
    disk.harness, disk.took_s = harness, took_s
    harness.now += 0.1
    harness.propose(b"x")
    harness.step()  # half a second after the other peers' last messages
    disk.harness = None
    harness.step()
    assert harness.engine.is_leader == is_leader


# Journals refused at startup.


def test_an_unreadable_snapshot_is_rejected_with_the_journal_path_and_advice():
    disk = SimDisk("n1")
    run_leader(disk, compaction_min_entries=10)
    name = next(iter(disk.chunks))
    disk.chunks[name] = disk.chunks[name][:-1] + b"?"
    with pytest.raises(
        JournalRefused, match=r"sim:n1: its snapshot is invalid: .*move the directory aside"
    ):
        Harness(disk=disk)


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (lambda disk: disk.entries.clear(), "its log is missing"),
        (lambda disk: setattr(disk, "term_and_vote", (0, None)), "above the stored term"),
        (lambda disk: setattr(disk, "snapshot", None), "does not continue its snapshot"),
    ],
)
def test_an_inconsistent_log_is_rejected(damage, expected):
    disk = SimDisk("n1")
    run_leader(disk, compaction_min_entries=10)
    damage(disk)
    with pytest.raises(JournalRefused, match=expected):
        Harness(disk=disk)
    assert issubclass(JournalRefused, ConsensusError)


def test_nothing_is_persisted_without_a_storage_directory():
    assert not Harness().engine.log.is_durable
    assert Harness(disk=SimDisk("n1")).engine.log.is_durable
    assert not Harness("durable", disk=SimDisk("n1")).engine.log.is_durable
    assert DurableLog.name == "durable"


async def test_a_single_node_recovers_its_state(tmp_path):
    async with running_cluster(size=1, storage_dir=str(tmp_path)) as nodes:
        node = await nodes.wait_for_leader()
        node.set_cluster_id("c1")  # synced in the next step
        for number in range(3):
            await node.propose(f"v{number}".encode())
        await nodes.stop_node("n1")
        await nodes.start_node("n1")
        restarted = await nodes.wait_for_leader()
        assert await restarted.propose(b"v3") == 4  # the fourth value
        assert nodes.machines["n1"].values == ["v0", "v1", "v2", "v3"]
        assert (restarted.status().storage, restarted.status().cluster_id) == ("journal", "c1")


async def test_a_node_whose_disk_fills_up_says_that_outcomes_are_unknown(tmp_path):
    async with running_cluster(size=1, storage_dir=str(tmp_path)) as nodes:
        node = await nodes.wait_for_leader()
        database = node._raft.engine.log._disk._db
        database.execute("pragma query_only = on")  # writes now fail, as on a full disk
        with pytest.raises(OutcomeUnknown):
            await node.propose(b"x")
        assert "readonly" in node.status().disk_fault
        with pytest.raises(NotLeader):
            await node.propose(b"y")
        with pytest.raises(NotLeader):
            await node.confirm_leadership()
        database.execute("pragma query_only = off")
        await nodes.wait_for_leader()
        assert node.status().disk_fault is None
        assert nodes.machines["n1"].values == ["x"]  # the unknown outcome was a late commit


async def test_an_unusable_directory_fails_at_construction(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConsensusError, match="cannot be used"):
        await Cluster(size=1, storage_dir=str(tmp_path / "file")).start_node("n1")
