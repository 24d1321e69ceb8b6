"""The command-line tool for operators. It communicates with a node only through the admin listener's gRPC API."""
