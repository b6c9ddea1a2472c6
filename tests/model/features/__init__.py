"""The requests of each feature. Every module here is loaded, and registers with the decorators of world.py."""
