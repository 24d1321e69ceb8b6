"""A gateway between the cluster of its data center and a cluster that spans all centers. See docs/data-centers.md."""

import sys

from gossiper import GossipConfig, Gossiper

center, address = sys.argv[1:] if len(sys.argv) == 3 else sys.exit("usage: python gateway.py CENTER HOST:PORT")
seeds = ("10.1.0.1:7200", "10.2.0.1:7200")
lan = Gossiper(f"shop-{center}")
# A GossipConfig ignores the variables that configure the other gossiper.
wan = Gossiper(GossipConfig(cluster_name="shop-wan", datacenter=center, listen=address, seeds=seeds))


@lan.handler("forward")
def forward(target: str, name: str, key: str) -> object:
    return wan.call_owner(key, "deliver", name, key, where={"DC": target})


@wan.handler("deliver")
def deliver(name: str, key: str) -> object:
    return lan.call_owner(key, name, key)


with wan:
    lan.run_until_signal()
