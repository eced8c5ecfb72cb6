"""Whole web services under real servers, through deploys, crashes and restarts."""
