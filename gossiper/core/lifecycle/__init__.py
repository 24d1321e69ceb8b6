"""How a node searches for its cluster, joins it and becomes ready, and how an operator removes one."""
