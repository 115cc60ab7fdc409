"""Machines and a program for the models of schedulers, where no training is needed."""

from drills.chaos.models.machines import Machine, ProcessModel
from drills.chaos.models.scheduler_model import Submission
from drills.chaos.story import JobSpec


class Sleeper(ProcessModel):
    def terminate(self):
        self.code = 143

    kill = terminate

    def obey(self, order):
        pass


def machines(*names):
    return {name: Machine(name, None) for name in names}


def sleeping_job(name):
    return Submission(JobSpec(label=name, name=name), lambda machine, _: Sleeper(machine))
