"""Which run one job of one tenant owes, by docs/workers/jobs.md. It uses none of the kit.

A schedule is a list of minutes in each hour, and an empty one is off. Times are seconds.
"""

RETRY_WAIT_S = 300
SLACK_S = 15  # for a read of the keys, an election and a handoff


class OwedRun:
    """Follows a history, and fails an assertion at the first event that breaks a rule."""

    def __init__(self, minutes, retries):
        self.minutes, self.retries = minutes, retries
        self.owed = self.running = None  # due times
        self.failures = self.requests = 0
        self.now = self.may_wait_until = self.failed_at = 0
        self.done = set()
        self.was_edited = False  # since the last run began

    def _owe_latest(self, after):
        times = (60 * n for n in range(int(self.now // 60) + 1) if n % 60 in self.minutes)
        if (latest := max(times, default=0)) > after:
            self.owed, self.failures = latest, 0
            return True
        return False

    def _make_up(self):
        """A new schedule's earlier times count only if a run was owed by then."""
        if self.owed is not None and self.running is None:
            self._owe_latest(self.owed)

    def advance(self, now):
        before, self.now = self.now, now
        was_idle = self.owed is None
        if self._owe_latest(before):
            self.may_wait_until = now if was_idle else min(self.may_wait_until, now)

    def check(self, *, is_stopping):
        """An owed run begins soon, unless its tenant waits for a move or a restart."""
        if is_stopping or self.running is not None:
            self.may_wait_until = max(self.may_wait_until, self.now)
        is_overdue = self.now > self.may_wait_until + SLACK_S
        assert self.owed is None or not is_overdue, f"the run for {self.owed} was dropped"

    def edit(self, minutes):
        self._make_up()
        self.minutes, self.was_edited = minutes, True
        self.may_wait_until = self.now  # a retry is brought forward
        if not minutes:
            self.owed = None

    def begin(self, due):
        assert self.running is None, "two runs overlap"
        assert due not in self.done, f"the run for {due} had succeeded"
        self._make_up()
        self.running, self.was_edited = due, False
        if self.owed is None:
            assert self.requests, f"the run for {due} was neither owed nor requested"
            assert due <= self.now
            self.requests -= 1
        else:
            assert due == self.owed, f"the run for {self.owed} was owed, not that for {due}"

    def end(self, result):
        due, self.running = self.running, None
        self.may_wait_until = self.now + (RETRY_WAIT_S if result == "failed" else 0)
        if result == "failed":
            self.failed_at = self.now
        if result == "cut" and due == self.owed and 0 < self.failures == self.retries:
            # A move does not bring the last retry forward, even if an edit had.
            self.may_wait_until = max(self.now, self.failed_at + RETRY_WAIT_S)
        if result == "done":
            self.done.add(due)
        if result == "cut" and self.was_edited and self.minutes and self.owed is None:
            self.owed, self.failures = due, 0  # even if it was only requested
        if due == self.owed:
            self.failures += result == "failed"
            if result == "done" or self.failures - 1 == self.retries:
                self.owed = None
