"""Soak test of a cluster under continuous churn."""
