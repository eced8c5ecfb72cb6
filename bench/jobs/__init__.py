"""Scheduled jobs, compared with APScheduler, Celery beat and sleep loops."""
