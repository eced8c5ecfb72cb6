"""Runs the planner, and measures how well the fleet is balanced."""
