"""The support for Flask and its SQLAlchemy extensions. Begin with `support`."""
