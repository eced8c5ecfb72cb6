"""The support for Django. Begin with `support`."""
