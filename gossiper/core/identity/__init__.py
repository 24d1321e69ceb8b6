"""Node identity: startup checks, generations, host ids, removal and replacement."""
