"""The two methods of failure detection, which turn observations into triggers for the machine in ``liveness``."""
