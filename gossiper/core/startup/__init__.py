"""What a node does in generation 0: it searches for the cluster, and checks that it may join."""
