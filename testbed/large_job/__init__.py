"""One large job on emulated nodes, against real witnesses, deliverer and coordinator."""
