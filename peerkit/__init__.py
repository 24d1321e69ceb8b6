"""The toolbox: what gossip, repair and the store share, and what knows none of them.

Import the modules, not this package: ``from peerkit.rpc.channels import open_channel``.
"""
