"""The local view of the cluster: the endpoint table, how it merges updates, and which members it lists as alive."""
