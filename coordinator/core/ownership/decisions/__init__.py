"""Decides when executors gain and lose ownership: joins, expiries, claims and mass failures."""
