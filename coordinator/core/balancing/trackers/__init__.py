"""What the balancer keeps between passes: its mode, its evidence, its pace and its decisions."""
