"""During a slow sync, a member keeps responding, but promises only what is on its disk.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3.
"""

import pytest

from coordinator.consensus.raft.member import HUNG_SYNC_S
from tests.consensus.harness import Harness, entry
from tests.sim.disk import SimDisk


class SlowMember(Harness):
    """After `slow_down`, each sync lasts until `finish_sync`."""

    def __init__(self, **options):
        self._disk_time_s = 0.0
        self.disk = SimDisk("n1", lambda: self._disk_time_s)
        super().__init__(disk=self.disk, **options)

    def slow_down(self):
        self.step()
        self.discard_sent()
        self.disk.sync_s = 1.0
        return self

    def finish_sync(self):
        self._disk_time_s += 1.0
        self.step()


def test_a_follower_responds_during_a_sync_but_acknowledges_only_what_is_synced():
    n1 = SlowMember().slow_down()
    n1.receive_append(entries=[entry(index=2, term=1)])
    n1.step()
    (keepalive,) = n1.take_append_responses("n2")
    assert (keepalive["success"], keepalive["reset"]) == (False, False)
    n1.receive_append(entries=[entry(index=3, term=1)], prev_index=2, prev_term=1)
    n1.receive("n2", "probe", id=1, term=1)
    n1.step()
    assert len(n1.take_sent("n2", "probe_ack")) == 1
    for index in (2, 3):
        n1.finish_sync()
        assert n1.take_acked_indexes("n2") == [index] == [max(n1.disk.entries)]


@pytest.mark.parametrize("second_copy", ["n1", "n3"])
def test_a_leader_counts_only_synced_copies(second_copy):
    n1 = SlowMember()
    n1.become_leader()
    n1.slow_down()
    n1.propose(b"x")
    n1.step()
    n1.receive_ack("n2")
    n1.step()
    assert n1.machine.values == []
    if second_copy == "n1":
        n1.finish_sync()
    else:
        n1.receive_ack("n3")
        n1.step()
    assert n1.machine.values == ["x"]


def test_a_candidate_asks_during_its_sync_but_leads_only_after_it():
    n1 = SlowMember(without=["pre-vote"]).slow_down()
    n1.engine.set_election_deadline(0.0)
    n1.step()
    (request,) = n1.take_sent("n2", "request_vote")
    for peer in ("n2", "n3"):
        n1.receive(peer, "response_vote", term=request["term"])
    n1.step()
    assert not n1.engine.is_leader
    n1.finish_sync()
    assert n1.engine.is_leader


def test_a_voter_supports_no_other_election_during_its_sync():
    n1 = SlowMember().slow_down()
    n1.receive_vote_request("n2", term=5)
    n1.advance(2.0)
    n1.receive("n3", "pre_vote", term=6, round=1, last_log_index=9, last_log_term=5)
    assert n1.take_sent() == []
    n1.finish_sync()
    n1.advance(1.8)  # the candidate may need as long again
    assert [message["type"] for message in n1.take_sent()] == ["response_vote"]
    n1.advance(0.4)
    assert n1.take_sent("n3", "pre_vote")


def test_a_held_vote_is_not_sent_on_a_later_link():
    n1 = SlowMember().slow_down()
    n1.receive_vote_request("n2", term=5)
    n1.step()
    n1.raft.link_closed("n2")
    n1.raft.link_opened("n2")
    n1.finish_sync()
    assert n1.take_voted_terms() == []


@pytest.mark.parametrize(
    ("message", "note", "waits"),
    [
        ({"type": "rejoin"}, "nonce", True),
        ({"type": "rejoin"}, "other", False),
        ({"type": "admitted"}, "admitted", True),
        ({"type": "admitted"}, "other", False),
        ({"type": "rejoin_ack"}, "other", True),
        ({"type": "proceed"}, "other", True),
        ({"type": "request_vote", "recovery": {}}, "other", True),
    ],
)
def test_a_message_about_stored_state_waits_for_it(message, note, waits):
    n1 = SlowMember().slow_down()
    n1.engine.log.note(note, "value")
    n1.step()
    n1.raft.send("n2", message)
    assert bool(n1.raft.take_outbox()) != waits
    n1.finish_sync()
    assert bool(n1.raft.take_outbox()) == waits


def test_a_hung_sync_is_a_disk_fault_until_it_ends():
    n1, durations_s = SlowMember().slow_down(), []
    n1.raft.on_sync = durations_s.append
    n1.receive_append(entries=[entry(index=2, term=1)])
    n1.advance(HUNG_SYNC_S - 1)
    assert n1.raft.disk_fault is None
    n1.advance(2.0)
    assert "has not finished a sync" in n1.raft.disk_fault
    n1.finish_sync()
    assert n1.raft.disk_fault is None
    assert durations_s == [pytest.approx(HUNG_SYNC_S + 1, abs=0.2)]
