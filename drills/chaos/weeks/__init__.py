"""Generated weeks of cluster operation, each compressed into minutes of virtual time.

The witnesses, the job controller, the deliverer, the scheduler adapters and the launchers'
coordinator are the product's. Schedulers, agents, ranks and operators are models.
"""
