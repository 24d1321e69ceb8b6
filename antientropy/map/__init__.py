"""A small map of which every member keeps a full copy. Start reading in ``shared_map``."""
