"""Machines and a program for the models of schedulers, where no training is needed."""

from drills.chaos.weeks.machines import Machine, ProcessModel
from drills.chaos.weeks.scheduler_model import Submission


class Sleeper(ProcessModel):
    def terminate(self):
        self.code = 143

    kill = terminate

    def obey(self, order):
        pass


def machines(*names):
    return {name: Machine(name, None) for name in names}


def sleeping_job(name):
    return Submission(name, lambda machine, environment: Sleeper(machine), has_launchers=False)
