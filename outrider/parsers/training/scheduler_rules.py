"""Rules for the end of a job: Slurm, Kubernetes, signals, cloud providers, completion.

Sources: Slurm's slurmstepd, srun and slurmctld messages (20.11 to 24.05), Kubernetes' event reasons
and container states, eviction reasons of Kueue and Volcano, and the messages of common trainers
when they receive a signal or finish.
"""

from collections.abc import Callable
from typing import Final

from outrider.parsers.text.rules import Gates, Groups, gate, rule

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


def _with_kind(kind: str) -> Callable[[Groups], Groups]:
    return lambda groups: groups | {"kind": kind}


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
    gate("Out Of Memory", rule("slurm_oom", ": task", r"(?P<node>[\w.-]{1,120}): tasks? \d")),
    # LSF's report on a job
    gate("TERM_MEMLIMIT", rule("slurm_oom", "TERM_MEMLIMIT")),
    gate("TERM_RUNLIMIT", rule("cancelled", "TERM_RUNLIMIT", convert=_with_kind("time_limit"))),
    gate(
        "PBS: job killed: ",
        rule("slurm_oom", "mem ", r"killed: v?mem "),
        rule("cancelled", "walltime ", convert=_with_kind("time_limit")),
    ),
    gate(
        "JobState=",
        rule("cancelled", "JobState=TIMEOUT", convert=_with_kind("time_limit")),
    ),
    gate("OUT_OF_ME", rule("slurm_oom", "OUT_OF_ME", _JOB_STATE + "OUT_OF_ME")),
    gate(
        "memory limit",
        rule("slurm_oom", "xceeded", r"[Ee]xceeded (?:job |step )?memory limit(?! at some point)"),
    ),
    gate("NODE_FAIL", rule("node_failure", "NODE_FAIL", _JOB_STATE + "NODE_FAIL")),
    gate(
        "error: Node failure on",
        rule("node_failure", "failure", r"Node failure on (?P<node>[\w.\[\],-]{1,120})"),
    ),
    gate(
        " CANCELLED AT ",
        rule(
            "cancelled",
            " CANCELLED AT ",
            r"\*\*\* (?P<level>JOB|STEP) (?P<job>[\w.+]{1,40}) ON (?P<node>[\w.,\[\]-]{1,200}) "
            r"CANCELLED AT \S{8,30}(?: DUE (?:TO|to) (?P<reason>[A-Za-z ]{2,60}))?",
            convert=_cancel_kind,
        ),
    ),
    gate(
        " FAILED (non-zero exit code",
        rule(
            "cancelled",
            " FAILED (",
            r"\*\*\* (?P<level>JOB|STEP) (?P<job>[\w.+]{1,40}) ON ",
            convert=_with_kind("task_failure"),
        ),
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
            convert=_with_kind("time_limit"),
        ),
        rule(
            "cancelled",
            "preempt",
            r"[Pp]reempt(?:ed|ing) (?:job )?(?:JobId=)?(?P<job>\d{1,12})",
            convert=_with_kind("preempted"),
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
            convert=_with_kind("cancelled"),
        ),
        rule("user_stop", "interrupt", r"interrupt \(|sending Ctrl-C"),
        rule("launcher_end", "erminating", r"[Tt]erminating (?:StepId|job step)|termination"),
        rule("launcher_end", "Job step aborted"),
    ),
    gate(
        "scancel",
        rule(
            "cancelled",
            "scancel",
            _NO_ERROR + r"\bscancel\b(?: (?P<job>\d{1,12}))?",
            convert=_with_kind("cancelled"),
        ),
    ),
)

_KUBERNETES: Final[Gates] = (
    gate("OOMKilled", rule("pod_oom", "OOMKilled")),
    gate("(node failure)", rule("node_failure", "(node failure)")),
    gate(
        "reempt",
        rule(
            "cancelled",
            "reempt",
            r"\bPreempt(?:ed|ing)\b(?: (?:by|to accommodate|in favor)|\s+pod/|$|:)"
            r"|PreemptionByScheduler|(?:job|workload|pod|jobset)\b.{0,80}\b(?:was "
            r"|is |being |will be )?preempted|DUE TO PREEMPTION|[Pp]reemption (?:notice|signal)",
            convert=_with_kind("preempted"),
        ),
    ),
    gate(
        "low on resource",
        rule("pod_pressure", "low on resource", r"low on resource: (?P<resource>[\w-]{1,40})"),
    ),
    *(
        gate(text, rule("pod_pressure", "exceed", convert=lambda _: {"resource": "own storage"}))
        for text in ("ephemeral local storage", "local ephemeral storage", "Usage of EmptyDir")
    ),
    gate("evicting pod", rule("cancelled", "evicting pod", convert=_with_kind("evicted"))),
    gate("TaintManagerEviction", rule("node_failure", "TaintManagerEviction")),
    gate(
        "Evict",
        rule(
            "cancelled",
            "Evict",
            r"EvictionByEvictionAPI|JobEvicted|\bEvicted\b.{0,120}"
            r"(?:[Pp]reempt|maximum execution time|DeactivatedBy|drain)",
            convert=_with_kind("evicted"),
        ),
    ),
    gate(
        "DeadlineExceeded",
        rule(
            "cancelled",
            "DeadlineExceeded",
            r"(?<!code = )(?<!\.)\bDeadlineExceeded\b",
            convert=_with_kind("time_limit"),
        ),
    ),
    gate(
        "NotReady",
        rule(
            "node_failure",
            "NotReady",
            r"NodeNotReady(?:.{0,120}?\bnode[/ ](?P<node>[\w.-]{1,120}))?"
            r"|[Nn]ode[/ ](?P<node2>[\w.-]{1,120}) (?:status is now: )?(?:is )?(?:now )?NotReady",
            convert=_node_name,
        ),
    ),
    gate(
        "Stopping container", rule("cancelled", "Stopping container", convert=_with_kind("deleted"))
    ),
    gate("eleting pod", rule("cancelled", "eleting pod", convert=_with_kind("deleted"))),
    gate(
        " suspended",
        rule(
            "cancelled",
            "uspended",
            r"\b(?:Job|JobSet|Workload|workload|job)\b.{0,60}\b[Ss]uspended\b",
            convert=_with_kind("cancelled"),
        ),
    ),
    gate("exit code 137", rule("killed", "exit code 137")),
    gate(
        "xitCode",
        # SageMaker adds the program's exception, which says more.
        rule(
            "pod_exit",
            "xitCode",
            r"[Ee]xitCode[\"': ]{1,4}(?P<exitcode>-?\d{1,3})(?!\d| ErrorMessage \"[\w.]+Error: )",
        ),
    ),
)

_SIGNALS: Final[Gates] = (
    *(
        gate(
            word,
            rule(
                "signal_received",
                word,
                r"(?i:received|caught|got)\s+(?:signal:? )?(?:\d{1,2} ?\(?)?"
                r"(?P<signal>SIG(?:TERM|INT|USR1|USR2|HUP|CONT|XCPU))|(?P<signal2>SIG"
                r"(?:TERM|INT|USR1|USR2|HUP)) (?:signal )?(?:was )?(?:received|caught)",
                convert=_signal_name,
            ),
        )
        for word in ("SIGTERM", "SIGINT", "SIGUSR", "SIGHUP", "SIGCONT", "SIGXCPU")
    ),
    gate(
        " signal",
        rule(
            "signal_received",
            " signal",
            r"(?i:(?:received|caught|got) (?:termination |shutdown |stop )?signal)"
            r"(?:[ :]{1,3}(?P<signal>(?:2|10|12|15))\b|\s*$|[,.;])",
        ),
    ),
    gate(
        "eclaim",
        rule(
            "reclaim",
            "eclaim",
            r"(?i:spot|instance|node|vm|capacity)\b.{0,80}\breclaim"
            r"|\breclaim\w{0,4}\b.{0,60}\b(?i:spot|instance|node|vm)",
        ),
    ),
    gate(
        "nterruption",
        rule(
            "reclaim",
            "nterruption",
            r"(?i:spot|instance)\b.{0,40}interruption(?: notice| warning)?",
        ),
    ),
    gate(
        "aintenance",
        rule(
            "reclaim",
            "aintenance",
            r"(?i:TERMINATE_ON_HOST_MAINTENANCE|(?:host|scheduled|upcoming) maintenance "
            r"(?:event|notice|window))",
        ),
    ),
)

_END: Final[Gates] = (
    gate("^CTraceback", rule("user_stop", "^CTraceback")),
    gate("exiting program", rule("done", "exiting program", _NO_ERROR + "exiting program")),
    gate(
        "raining ",
        rule("done", "after training is done"),
        rule(
            "done",
            "raining ",
            _NO_ERROR + r"\b[Tt]raining (?:is |has |was )?(?:completed?|finished|done|ended)\b"
            r"(?! (?:step|epoch|iteration|batch|unexpectedly|abnormally|prematurely))"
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
