"""Live consumers of every source, by every way in, beside writes and faults. See phases.py."""
