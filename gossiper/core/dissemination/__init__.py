"""Immediate dissemination of state changes, user events and queries, without waiting for a digest exchange."""
