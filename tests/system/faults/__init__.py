"""The table of faults and harmless events, and the processes on which its rows run."""
