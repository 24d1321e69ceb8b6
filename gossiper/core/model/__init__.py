"""The data types that all parts of the core and the layers above it share, such as members, messages and effects."""
