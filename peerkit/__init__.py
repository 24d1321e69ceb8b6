"""Provides internal utilities shared by gossip, repair and the key-value store, without depending on any of them.

Import from the submodules, for example ``from peerkit.rpc.channels import Channels``.
"""
