"""A sharded, replicated store that is built on gossip and repair. Start reading in ``node``."""
