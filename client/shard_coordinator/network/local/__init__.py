"""How the processes of a service find and share their `local://` node."""
