"""A node's HTTP API. See docs/design/http.md."""
