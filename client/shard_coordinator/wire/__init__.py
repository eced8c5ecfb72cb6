"""What travels between the kit and the nodes, and the hash of keys."""
