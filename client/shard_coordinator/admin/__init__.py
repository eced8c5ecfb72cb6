"""Inspects and changes a cluster: the operator's methods, backups, imports and exports."""
