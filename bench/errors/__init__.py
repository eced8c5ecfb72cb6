"""Failed web requests in incidents, compared with HAProxy's hashing."""
