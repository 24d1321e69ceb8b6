"""Connects an application's own store, gossip and the repair service. Start reading in ``api``."""
