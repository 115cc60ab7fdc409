"""Rules for the end of a job: Slurm, Kubernetes, signals, cloud providers, completion.

Sources: Slurm's slurmstepd, srun and slurmctld messages (20.11 to 24.05), Kubernetes' event reasons
and container states, eviction reasons of Kueue and Volcano, and the messages of common trainers
when they receive a signal or finish.
"""

from typing import Final

from outrider.parsers.text.rules import Gates, Groups, adding, gate, gated, rule

#: Text in Slurm's cancellation reason -> kind of cancellation. slurmstepd (`req.c`, up to 26.05)
#: has TIME LIMIT, PREEMPTION, NODE FAILURE, JOB REQUEUE, SIGNAL and TASK FAILURE.
_CANCEL_KINDS: Final = (
    ("TIME LIMIT", "time_limit"),
    ("PREEMPT", "preempted"),
    ("NODE FAIL", "node_failure"),
    ("NODE NOT RESPONDING", "node_failure"),
    ("OUT OF MEMORY", "oom"),
    ("MEMORY", "oom"),
    ("REQUEUE", "requeued"),
    ("TASK FAILURE", "task_failure"),
    ("SIGNAL", "cancelled"),
    ("RESERVATION", "cancelled"),
)


def _cancel_kind(groups: Groups) -> Groups:
    reason = groups.pop("reason", "").upper()
    other = "unknown_reason" if reason else "cancelled"
    kind = next((kind for text, kind in _CANCEL_KINDS if text in reason), other)
    return groups | {"kind": kind}


def _node_name(groups: Groups) -> Groups:
    name = groups.get("node") or groups.get("node2")
    return {"node": name} if name else {}


def _signal_name(groups: Groups) -> Groups:
    name = groups.get("signal") or groups.get("signal2")
    return {"signal": name} if name else {}


#: The words of a regular end or of a cancellation mean neither in the message of an error.
_NO_ERROR: Final = r"^(?:(?!(?:Error|Exception|ERROR): (?!\d)).)*?"
#: What precedes a job's state in the output of scontrol, seff and sacct.
_JOB_STATE: Final = r"(?:State[=:] ?|^\d[\w.+]{0,30}(?:  |\|).{0,120}?[ |])"
_SLURM: Final[Gates] = (
    gated("slurm_oom", "Out Of Memory", r"(?P<node>[\w.-]{1,120}): tasks? \d"),
    # LSF's report on a job
    gated("slurm_oom", "TERM_MEMLIMIT"),
    gated("cancelled", "TERM_RUNLIMIT", convert=adding(kind="time_limit")),
    gate(
        "PBS: job killed: ",
        rule("slurm_oom", "mem ", r"killed: v?mem "),
        rule("cancelled", "walltime ", convert=adding(kind="time_limit")),
    ),
    gate(
        "JobState=",
        rule("cancelled", "JobState=TIMEOUT", convert=adding(kind="time_limit")),
    ),
    gated("slurm_oom", "OUT_OF_ME", _JOB_STATE + "OUT_OF_ME"),
    gated(
        "slurm_oom", "memory limit", r"[Ee]xceeded (?:job |step )?memory limit(?! at some point)"
    ),
    gated("node_failure", "NODE_FAIL", _JOB_STATE + "NODE_FAIL"),
    gated(
        "node_failure", "error: Node failure on", r"Node failure on (?P<node>[\w.\[\],-]{1,120})"
    ),
    gated(
        "cancelled",
        " CANCELLED AT ",
        r"\*\*\* (?P<level>JOB|STEP) (?P<job>[\w.+]{1,40}) ON (?P<node>[\w.,\[\]-]{1,200}) "
        r"CANCELLED AT \S{8,30}(?: DUE (?:TO|to) (?P<reason>[A-Za-z ]{2,60}))?",
        convert=_cancel_kind,
    ),
    gated(
        "cancelled",
        " FAILED (non-zero exit code",
        r"\*\*\* (?P<level>JOB|STEP) (?P<job>[\w.+]{1,40}) ON ",
        convert=adding(kind="task_failure"),
    ),
    gate(
        "slurm",
        rule(
            "stepd_terminated",
            "STEPD TERMINATED",
            r"STEP (?P<job>[\w.+]{1,40}) STEPD TERMINATED ON (?P<node>[\w.-]{1,120})",
        ),
        rule(
            "slurm_oom",
            "oom",
            r"Detected \d{1,6} oom[_-]kill event.{0,10}in (?:StepId=)?(?P<job>[\w.+]{1,40})",
        ),
        rule(
            "cancelled",
            "ime limit exhausted",
            r"ime limit exhausted for (?:JobId=|job )(?P<job>\d{1,12})",
            convert=adding(kind="time_limit"),
        ),
        rule(
            "cancelled",
            "preempt",
            r"[Pp]reempt(?:ed|ing) (?:job )?(?:JobId=)?(?P<job>\d{1,12})",
            convert=adding(kind="preempted"),
        ),
        rule(
            "node_failure",
            "not responding",
            r"[Nn]odes? (?P<node>[\w.\[\],-]{1,120}) not responding",
        ),
        rule("node_failure", "failure of node", r"failure of node (?P<node>[\w.-]{1,120})"),
    ),
    gate(
        "srun: ",
        rule(
            "node_failure", "ode failure", r"[Nn]ode failure(?: on (?P<node>[\w.\[\],-]{1,120}))?"
        ),
        rule(
            "node_failure",
            "not responding",
            r"[Nn]odes? (?P<node>[\w.\[\],-]{1,120}) (?:is )?not responding",
        ),
        rule(
            "task_exit",
            ": task",
            r"(?P<node>[\w.-]{1,120}): tasks? (?P<tasks>[\d,\s-]{1,400}): "
            r"(?:Exited with exit code (?P<exitcode>\d{1,3})|(?P<reason>[A-Z][\w ()]{2,60}))",
        ),
        rule(
            "cancelled",
            "job allocation",
            r"Force Terminated (?:job|JobId=)\s?(?P<job>\d{1,12})",
            convert=adding(kind="cancelled"),
        ),
        rule("user_stop", "interrupt", r"interrupt \(|sending Ctrl-C"),
        rule("launcher_end", "erminating", r"[Tt]erminating (?:StepId|job step)|termination"),
        rule("launcher_end", "Job step aborted"),
    ),
    gated(
        "cancelled",
        "scancel",
        _NO_ERROR + r"\bscancel\b(?: (?P<job>\d{1,12}))?",
        convert=adding(kind="cancelled"),
    ),
)

_KUBERNETES: Final[Gates] = (
    gated("pod_oom", "OOMKilled"),
    gated("node_failure", "(node failure)"),
    gated(
        "cancelled",
        "reempt",
        r"\bPreempt(?:ed|ing)\b(?: (?:by|to accommodate|in favor)|\s+pod/|$|:)"
        r"|PreemptionByScheduler|(?:job|workload|pod|jobset)\b.{0,80}\b(?:was "
        r"|is |being |will be )?preempted|DUE TO PREEMPTION|[Pp]reemption (?:notice|signal)",
        convert=adding(kind="preempted"),
    ),
    gated("pod_pressure", "low on resource", r"low on resource: (?P<resource>[\w-]{1,40})"),
    *(
        gate(text, rule("pod_pressure", "exceed", convert=lambda _: {"resource": "own storage"}))
        for text in ("ephemeral local storage", "local ephemeral storage", "Usage of EmptyDir")
    ),
    gated("cancelled", "evicting pod", convert=adding(kind="evicted")),
    gated("node_failure", "TaintManagerEviction"),
    gated(
        "cancelled",
        "Evict",
        r"EvictionByEvictionAPI|JobEvicted|\bEvicted\b.{0,120}"
        r"(?:[Pp]reempt|maximum execution time|DeactivatedBy|drain)",
        convert=adding(kind="evicted"),
    ),
    gated(
        "cancelled",
        "DeadlineExceeded",
        r"(?<!code = )(?<!\.)\bDeadlineExceeded\b",
        convert=adding(kind="time_limit"),
    ),
    gated(
        "node_failure",
        "NotReady",
        r"NodeNotReady(?:.{0,120}?\bnode[/ ](?P<node>[\w.-]{1,120}))?"
        r"|[Nn]ode[/ ](?P<node2>[\w.-]{1,120}) (?:status is now: )?(?:is )?(?:now )?NotReady",
        convert=_node_name,
    ),
    gated("cancelled", "Stopping container", convert=adding(kind="deleted")),
    gated("cancelled", "eleting pod", convert=adding(kind="deleted")),
    gated(
        "cancelled",
        " suspended",
        r"\b(?:Job|JobSet|Workload|workload|job)\b.{0,60}\b[Ss]uspended\b",
        convert=adding(kind="cancelled"),
    ),
    gated("killed", "exit code 137"),
    # SageMaker adds the program's exception, which says more.
    gated(
        "pod_exit",
        "xitCode",
        r"[Ee]xitCode[\"': ]{1,4}(?P<exitcode>-?\d{1,3})(?!\d| ErrorMessage \"[\w.]+Error: )",
    ),
)

_SIGNALS: Final[Gates] = (
    *(
        gated(
            "signal_received",
            word,
            r"(?i:received|caught|got)\s+(?:signal:? )?(?:\d{1,2} ?\(?)?"
            r"(?P<signal>SIG(?:TERM|INT|USR1|USR2|HUP|CONT|XCPU))|(?P<signal2>SIG"
            r"(?:TERM|INT|USR1|USR2|HUP)) (?:signal )?(?:was )?(?:received|caught)",
            convert=_signal_name,
        )
        for word in ("SIGTERM", "SIGINT", "SIGUSR", "SIGHUP", "SIGCONT", "SIGXCPU")
    ),
    gated(
        "signal_received",
        " signal",
        r"(?i:(?:received|caught|got) (?:termination |shutdown |stop )?signal)"
        r"(?:[ :]{1,3}(?P<signal>(?:2|10|12|15))\b|\s*$|[,.;])",
    ),
    gated(
        "reclaim",
        "eclaim",
        r"(?i:spot|instance|node|vm|capacity)\b.{0,80}\breclaim"
        r"|\breclaim\w{0,4}\b.{0,60}\b(?i:spot|instance|node|vm)",
    ),
    gated(
        "reclaim", "nterruption", r"(?i:spot|instance)\b.{0,40}interruption(?: notice| warning)?"
    ),
    gated(
        "reclaim",
        "aintenance",
        r"(?i:TERMINATE_ON_HOST_MAINTENANCE|(?:host|scheduled|upcoming) maintenance "
        r"(?:event|notice|window))",
    ),
)

_END: Final[Gates] = (
    gated("user_stop", "^CTraceback"),
    gated("done", "exiting program", _NO_ERROR + "exiting program"),
    gate(
        "raining ",
        rule("done", "after training is done"),
        rule(
            "done",
            "raining ",
            r"^(?!.*\b[Ee]poch \d+ [Tt]raining )"
            + _NO_ERROR
            + r"\b[Tt]raining (?:is |has |was )?(?:completed?|finished|done|ended)\b"
            r"(?! (?:step|(?:for )?epoch|iteration|batch|unexpectedly|abnormally|prematurely))"
            r"(?! (?:with|due to) (?:an? )?(?:error|exception|fail|(?:exit )?code:? -?[1-9]))",
        ),
    ),
    gate(
        "eached",
        rule("done", "`Trainer.fit` stopped"),
        rule(
            "done",
            "eached max",
            _NO_ERROR + r"[Rr]eached max(?:imum)?[ _]?(?:steps|number of steps|epochs|iterations"
            r"|tokens|duration)",
        ),
    ),
)

SCHEDULER_GATES: Final[Gates] = _SLURM + _KUBERNETES + _SIGNALS + _END
