"""Tracks what fails: executors, tasks, jobs, and the links and stores of workers."""
