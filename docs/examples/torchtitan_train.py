"""Train with torchtitan, whose options this script takes; Outrider saves every step.

outrider run --nproc-per-node 8 torchtitan_train.py --module my_recipes --config llama3_8b
"""

from torchtitan.config import ConfigLoader
from torchtitan.observability.logging import init_logger

from outrider.integrations.torchtitan import attach

init_logger()
trainer = ConfigLoader().load().build()
attach(trainer, save_every_steps=5)
trainer.train()
trainer.close()
