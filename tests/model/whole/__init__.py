"""Asks of every reader whether it got all that it asked for, or an error that is true. See scenes.py."""
