"""Times each public interface beside its floor. ``interfaces`` is the entry, and each subject has a module."""
