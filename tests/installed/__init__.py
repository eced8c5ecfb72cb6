"""Follows the deployment guides under real systemd, Docker and Podman."""
