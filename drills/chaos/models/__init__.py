"""Models of what surrounds Outrider: schedulers, nodes, agents, launchers, ranks and operators.

They know the ground truth. The scheduler adapters and the launchers' coordinator are the product's.
"""
