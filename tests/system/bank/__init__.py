"""One service that uses all features of calls together, and the ledger that checks it."""
