"""The command-line tool for operators. It communicates with a node only through the gRPC admin services."""
