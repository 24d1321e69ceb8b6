"""Provides the internal utilities that gossip, repair and the key-value store share. It imports none of them.

Import from the submodules, for example ``from peerkit.rpc.channels import open_channel``.
"""
