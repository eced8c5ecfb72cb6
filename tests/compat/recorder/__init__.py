"""Runs inside the newest release, unpacked, and uses its module and class names.

Exclude this package from renames and moves of the current code. No test imports it.
"""
