"""The public repair service, its interface for operators, and its scheduler."""
