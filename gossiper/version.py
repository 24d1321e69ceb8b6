"""The version of this library, which is also used as the package version at build time."""

__version__ = "0.6.0"
