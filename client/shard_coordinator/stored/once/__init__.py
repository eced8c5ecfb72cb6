"""The store's part of the calls and messages that take effect once. See docs/workers/once.md.

A receipt and a message are *notes*: rows that are committed with a key's value. `changes` runs a
handler as a transaction that adds them, `outgoing` checks a new message, and `inboxes` reads a
key's messages. `mailboxes` and `reports` do the work that belongs to no key.
"""
