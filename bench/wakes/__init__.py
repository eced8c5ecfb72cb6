"""What sleeping keys cost, and how fast they wake."""
