"""The liveness of members: its state machine, the evidence against a member, and the health of the observer."""
