"""A node's HTTP API. See docs/design/scaling.md."""
