"""An executor's exchange with the coordinator: heartbeats, assignments and reports."""
