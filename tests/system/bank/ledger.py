"""What the customers have asked for and were told, and its comparison with the database's rows."""

import json
from collections import Counter, defaultdict
from decimal import Decimal
from itertools import accumulate

from tests.system.bank.worker import FEE, OWN_ACCOUNT, START, Entry


class Ledger:
    def __init__(self):
        self.transfers = []
        """Each has the sender's key, the request, and its receipt or None if it was overdrawn."""
        self.reads = []
        """Each has a key, its number of entries and its balance."""
        self.statements = defaultdict(list)

    def check(self, rows):
        """Compare with the rows of key and value, once no message is left."""
        values = {key: json.loads(text) for key, text in rows}
        accounts = {key: [Entry(**it) for it in one["entries"]] for key, one in values.items()}
        balances = {
            key: [*accumulate((entry.amount for entry in entries), initial=START)]
            for key, entries in accounts.items()
        }
        for key, entries in accounts.items():
            assert [entry.balance for entry in entries] == balances[key][1:], key
            assert Decimal(values[key]["balance"]) == balances[key][-1], key
        assert sum(one[-1] for one in balances.values()) == START * len(accounts)

        self._check_effects(accounts)
        for key, request, receipt in self.transfers:
            if receipt is not None:
                assert accounts[key][receipt.position :][:1] == [receipt.entry]
                assert (receipt.entry.id, receipt.at.tzinfo) == (request.id, request.at.tzinfo)
        # Nobody was shown a change that was then lost.
        for key, count, balance in self.reads:
            assert balances[key][count:][:1] == [balance], (key, count)
        for key, entries in self.statements.items():
            assert entries == accounts[key], key

    def _check_effects(self, accounts):
        """Each transfer and each fee has all of its entries once, and there are no others."""
        done = [(key, one.to, one.id, one.amount) for key, one, answer in self.transfers if answer]
        fees = [
            (key, OWN_ACCOUNT, entry.id, FEE)
            for key, entries in accounts.items()
            for entry in entries
            if entry.kind == "fee"
        ]
        assert fees
        expected, order = Counter(), defaultdict(list)
        for payments, kind in (done, "debit"), (fees, "fee"):
            for sender, to, entry_id, amount in payments:
                user = f"owner of {sender}" if kind == "debit" else "task"
                expected[sender, kind, entry_id, -amount, user] = 1
                expected[to, "credit", entry_id, amount, "message"] = 1
                expected[to, "clearing", entry_id, 0, "message"] = 1
                order[sender, to].append(entry_id)
        found = Counter(
            (key, entry.kind, entry.id, entry.amount, entry.user)
            for key, entries in accounts.items()
            for entry in entries
        )
        assert (found - expected, expected - found) == ({}, {})
        for (sender, to), sent in order.items():
            credited = [entry.id for entry in accounts[to] if entry.kind == "credit"]
            assert [*filter(set(sent).__contains__, credited)] == sent, (sender, to)
