"""Combines repair with gossip. This is the only part of ``antientropy`` that imports ``gossiper``."""
