"""News that is told at once, not with the next digest: changes of state, user events, queries."""
