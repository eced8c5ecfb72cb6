"""Who may run a shard: joins, leases, claims, elections and mass failures."""
