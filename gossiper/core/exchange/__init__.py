"""The digest exchange (SYN, ACK and ACK2) and the selection of peers to exchange digests with."""
