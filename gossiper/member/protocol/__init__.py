"""Drives the engine: its timers, its calls and its files. No code of the application runs here."""
