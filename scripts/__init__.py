"""Contains the development scripts. They are not installed with the package."""
