"""Mutant generation and execution for ``scripts.mutate``."""
