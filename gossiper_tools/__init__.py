"""Contains the two programs that are built on the libraries: ``kvstore`` and ``nodetool``."""
