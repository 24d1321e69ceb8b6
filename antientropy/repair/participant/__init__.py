"""Handles the requests of a peer that coordinates a repair."""
