"""Immediate dissemination of state changes and user events, without waiting for a digest exchange."""
