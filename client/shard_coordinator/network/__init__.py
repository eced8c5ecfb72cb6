"""Takes a request to a node: its address, credentials, retries and failover."""
