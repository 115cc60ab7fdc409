"""Slurm's interfaces: slurmrestd with a JWT, and `scontrol` for what slurmrestd lacks.

Source: Slurm REST API reference v0.0.38 and later; scontrol(1). slurmrestd 22.05 (v0.0.38) cannot
update nodes, requeue jobs or exclude nodes, so these go to scontrol. It may report errors with
HTTP 200, in `errors`.
"""

import asyncio
import itertools
import os
import pwd
import re
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Protocol
from urllib.parse import quote

import aiohttp

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.drain_reason import read_fence
from alerts.schedulers.slurm_rate import RequestBudget, RequestLimit, parse_limit
from alerts.schedulers.slurm_states import (
    ENDED,
    FAILED,
    FAILED_STARTS,
    RUNNING,
    end_reason,
    listed_state,
)
from alerts.secret_files import read_token
from alerts.sender import make_session, read_text
from detectors.core.leader.scheduler_view import ListedState
from outrider.base.hostlist import expand
from outrider.base.json_types import JsonObject
from outrider.base.system.nesting import (
    load_json,
)
from outrider.config.targets import SlurmTarget

#: Text in scontrol's errors -> (code, a later attempt may succeed).
_ERRORS: Final = (
    ("munge encode failed", "unauthorised", True),
    ("invalid job id", "no_such_job", False),
    ("only batch jobs", "not_supported", False),  # the answer to a requeue of `salloc` or `srun`
    ("parameter is not supported", "not_supported", False),
    ("invalid node name", "no_such_node", False),
    ("not found", "no_such_node", False),
    # slurmrestd 22.05 answers this, with status 500, for a wrong or expired token.
    ("unspecified error", "unauthorised", True),
    ("unable to contact", "unreachable", True),
    ("connection refused", "unreachable", True),
    ("connect failure", "unreachable", True),
    # slurmctld's answer to a user who is neither root, SlurmUser nor an operator or administrator.
    ("invalid user id", "no_rights", False),
    ("permission denied", "unauthorised", True),
    ("authentication", "unauthorised", True),
    ("protocol", "unauthorised", True),
    ("expired", "unauthorised", True),
    ("no longer pending", "not_pending", True),
    ("job has already finished", "job_over", False),
    ("already completed", "job_over", False),
)
#: Keys in scontrol's lines -> keys in its JSON.
_KEYS: Final = {
    "NodeName": "name",
    "State": "state",
    "Reason": "reason",
    "Partitions": "partitions",
    "JobId": "job_id",
    "ArrayJobId": "array_job_id",
    "ArrayTaskId": "array_task_id",
    "JobName": "name",
    "UserId": "user_id",
    "JobState": "job_state",
    "NodeList": "nodes",
    "Restarts": "restart_cnt",
    "Comment": "comment",
    "Partition": "partition",
    "NumTasks": "tasks",
    "Priority": "priority",
    "Requeue": "requeue",
    "SuspendTime": "suspend_time",
    "SecsPreSuspend": "pre_sus_time",
    "ExcNodeList": "excluded_nodes",
    "ReqNodeList": "required_nodes",
    "NTasksPerN:B:S:C": "tasks_per_node",
    "StartTime": "start_time",
    "EndTime": "end_time",
    "WorkDir": "current_working_directory",
    "StdOut": "standard_output",
    "StdErr": "standard_error",
    "AdminComment": "admin_comment",
}
#: Target and user -> the requests that Slurm allows; None: any number.
_BUDGETS: Final[dict[tuple[str, str], RequestBudget | None]] = {}


@dataclass(frozen=True, slots=True, kw_only=True)
class SlurmNode:
    """A node. `states`: base state and flags in upper case (`IDLE`, `DRAIN`, `DOWN`, ..)."""

    name: str
    states: frozenset[str]
    reason: str
    partitions: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class SlurmJob:
    """A job.

    Attributes:
        nodes: of the running allocation, in Slurm's order.
        restarts: how often it was requeued.
        requeue: False if it was submitted with `--no-requeue`.
        array_task: `ARRAY_INDEX` of a task of a job array; empty for other jobs.
        is_heterogeneous: it is a component of a heterogeneous job.
        user: number of the user who submitted it; None: Slurm does not report it.
        excluded: nodes on which it must not run; `required`: those that it must get.
        reason: why it waits in the queue.
        suspend_wall: when it was last suspended or resumed, seconds since 1970; 0: never.
        seconds_before_suspend: how long it had run until then.
        start_wall, failed_wall: when it has started, and failed; 0: it has not.
        folder, output, errors: its working folder, and the files of its log.
        gpus: node -> the indices of its GPUs there, if Slurm hands GPUs out.
    """

    job_id: int
    name: str
    states: frozenset[str]
    nodes: tuple[str, ...]
    restarts: int
    comment: str
    partition: str
    tasks_per_node: int
    tasks: int
    held: bool
    requeue: bool = True
    array_task: str = ""
    is_heterogeneous: bool = False
    user: int | None = None
    excluded: tuple[str, ...] = ()
    reason: str = ""
    suspend_wall: float = 0.0
    seconds_before_suspend: int = 0
    required: tuple[str, ...] = ()
    start_wall: float = 0.0
    failed_wall: float = 0.0
    folder: str = ""
    output: str = ""
    errors: str = ""
    admin_comment: str = ""
    gpus: dict[str, tuple[int, ...]] = field(default_factory=dict)

    @property
    def reference(self) -> str:
        """Its name in commands. The number of an array's last task means all of its tasks."""
        return self.array_task or str(self.job_id)


@dataclass(frozen=True, slots=True)
class SlurmAllocation:
    """A job in the list of all, which has ended ones for `MinJobAge`. `user`: a name or number."""

    job_id: int
    reference: str
    name: str
    user: str
    nodes: tuple[str, ...]
    state: ListedState | None
    partitions: str
    reason: str
    comment: str = ""


@dataclass(frozen=True, slots=True)
class QueuedJob:
    """A job that runs or waits. `eligible_wall`: since when nothing holds it back; 0: not yet."""

    job_id: int
    array_id: int
    restarts: int
    submit_wall: float
    eligible_wall: float
    folder: str
    name: str


def allocations_of(jobs: list[SlurmJob]) -> list[SlurmAllocation]:
    """Return what `squeue` would list of these jobs."""
    return [
        SlurmAllocation(
            job.job_id,
            job.reference,
            job.name[:64],
            str(job.user),
            job.nodes,
            listed_state(job.states, job.reason, is_held=job.held),
            job.partition,
            end_reason(job.states),
            job.comment,
        )
        for job in jobs
    ]


class SlurmApi(Protocol):
    """Reads and changes nodes and jobs. All methods raise SchedulerError."""

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def nodes(self) -> list[SlurmNode]: ...

    async def node(self, name: str) -> SlurmNode: ...

    async def job(self, job_id: int) -> SlurmJob: ...

    async def jobs(self) -> list[SlurmJob]: ...

    async def allocations(self) -> list[SlurmAllocation]: ...

    async def jobs_of(self, user: int) -> list[QueuedJob]: ...

    async def script(self, job: str) -> str: ...

    async def cancel_job(self, job: str) -> None: ...

    async def comment_ended_job(self, job_id: int, text: str) -> None:
        """Set `AdminComment` in the accounting; the controller lets nobody change an ended job."""
        ...

    async def update(self, *words: str) -> None:
        """Run `scontrol update` with words such as `NodeName=n1`."""
        ...

    async def command(self, *words: str) -> None:
        """Run another scontrol command (`requeuehold`, `hold`, `release`, `notify`)."""
        ...


def make_api(target: SlurmTarget, *, is_poll: bool = False) -> SlurmApi:
    """Return a client for slurmrestd if an address is configured, else for scontrol.

    Args:
        is_poll: its requests give way to those of orders.
    """
    return (RestApi if target.url else ScontrolApi)(target, is_poll=is_poll)


class ScontrolApi:
    """Reads and changes through `scontrol`."""

    def __init__(self, target: SlurmTarget, *, is_poll: bool = False) -> None:
        self._name = target.name
        self._program = target.scontrol
        self._seconds = target.timeout_seconds
        self._is_poll = is_poll
        self._reading_limit = asyncio.Lock()
        self._json = True

    async def open(self) -> None:
        """Do nothing: there is no connection to open."""

    async def close(self) -> None:
        """Do nothing: there is no connection to close."""

    async def nodes(self) -> list[SlurmNode]:
        return [parse_node(record) for record in await self._show("node", "nodes")]

    async def node(self, name: str) -> SlurmNode:
        records = await self._show("node", "nodes", name)
        return parse_node(_first(records, f"no node is called {name}", "no_such_node"))

    async def job(self, job_id: int) -> SlurmJob:
        records = await self._show("job", "jobs", str(job_id))
        return _job_among(records, job_id)

    async def jobs(self) -> list[SlurmJob]:
        return [parse_job(record) for record in await self._show("job", "jobs")]

    async def allocations(self) -> list[SlurmAllocation]:
        if not self._program:
            return allocations_of(await self.jobs())
        await self._wait_for_turn(_own_user(), 2)
        mark = secrets.token_hex(4)  # a job's name may have lines that look like other jobs
        words = ("--states=all", f"--format={mark} %A %i %T %Q %u %P %N %r {mark} %32k{mark} %j")
        text = await self._call("--all", "--noheader", *words, program="squeue")
        row = rf"(?m)^{mark} (\d+) (\S+) (\w+) (\S+) (\S+) (\S*) (\S*) (.*?) {mark} "
        rows = re.findall(rf"{row}((?s:.*?)){mark} (.{{0,64}})", text)
        return [
            SlurmAllocation(
                int(number),
                job,
                name,
                user,
                _node_list(nodes),
                listed_state({state}, reason, is_held=priority == "0"),
                partitions,
                end_reason({state}),
                note.rstrip(),
            )
            for number, job, state, priority, user, partitions, nodes, reason, note, name in rows
        ]

    async def jobs_of(self, user: int) -> list[QueuedJob]:
        mark = f"|{secrets.token_hex(4)}"
        names = (
            "JobID",
            "ArrayJobID",
            "RestartCnt",
            "SubmitTime",
            "EligibleTime",
            "WorkDir",
            "Name",
        )
        fields = ",".join(f"{name}:{mark}" for name in names)
        text = await self._run(
            "--all", "--noheader", f"--user={user}", f"--Format={fields}", program="squeue"
        )
        rows = itertools.batched(map(str.strip, text.split(mark)[:-1]), len(names), strict=True)
        return [
            QueuedJob(
                _number(number),
                _number(array),
                _number(restarts),
                _wall_time(submitted),
                _wall_time(eligible) if _wall_time(eligible) <= time.time() + 1 else 0.0,
                folder,
                name,
            )
            for number, array, restarts, submitted, eligible, folder, name in rows
        ]

    async def script(self, job: str) -> str:
        return await self._run("write", "batch_script", job, "-")

    async def cancel_job(self, job: str) -> None:
        await self._run(job, program="scancel")

    async def comment_ended_job(self, job_id: int, text: str) -> None:
        words = ("modify", "job", "where", f"JobId={job_id}", "set", f"AdminComment={text}")
        await self._run("--immediate", *words, program="sacctmgr")

    async def update(self, *words: str) -> None:
        await self._run("update", *words)

    async def command(self, *words: str) -> None:
        await self._run(*words)

    async def _show(self, what: str, key: str, *names: str) -> list[JsonObject]:
        """Return records of nodes or jobs, from JSON or from scontrol's lines."""
        if self._json:
            try:
                text = await self._run("--json", "show", what, *names)
                # With --json, scontrol hides a failed query behind an empty list and status 0
                # (`scontrol_print_job` in src/scontrol/info_job.c, 23.11 to 26.05).
                if records := read_records(text, key, "scontrol"):
                    return records
            except SchedulerError as error:
                if "unrecognized option" not in error.reason:
                    raise
                self._json = False  # scontrol was built without JSON
        return parse_lines(await self._run("--oneliner", "--details", "show", what, *names))

    async def _wait_for_turn(self, user: str, requests: int) -> None:
        """Wait until slurmctld's rate limit allows a user so many more requests."""
        if user == "root":
            return
        key = (self._name, user)
        async with self._reading_limit:
            if key not in _BUDGETS:
                limit: RequestLimit | None = RequestLimit()
                if self._program:
                    limit = parse_limit(await self._call("show", "config"), user)
                _BUDGETS.setdefault(key, RequestBudget(limit) if limit else None)
        if (budget := _BUDGETS[key]) is not None:
            await budget.take(requests, is_poll=self._is_poll)

    async def _run(self, *words: str, program: str = "") -> str:
        # Besides what it is asked for, scontrol may read the job, or the partitions of a node.
        await self._wait_for_turn(_own_user(), 2)
        return await self._call(*words, program=program)

    async def _call(self, *words: str, program: str = "") -> str:
        """Run scontrol, or a program beside it. Its own time-out is long if slurmctld is down."""
        if not self._program:
            reason = f"slurmrestd does not support {words[0]!r}, and scontrol is not configured"
            raise SchedulerError(reason, "not_supported", again=False)
        program = (
            os.path.join(os.path.dirname(self._program), program) if program else self._program
        )
        try:
            process = await asyncio.create_subprocess_exec(
                program,
                *words,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )
        except OSError as error:
            reason = f"{program}: {error.strerror}"
            raise SchedulerError(reason, "unreachable", again=True) from None
        try:
            async with asyncio.timeout(self._seconds):
                output, errors = await process.communicate()
        except TimeoutError:
            reason = f"{os.path.basename(program)} did not answer within {self._seconds:g} s"
            raise SchedulerError(reason, "unreachable", again=True) from None
        finally:
            if process.returncode is None:  # also if the caller has stopped waiting
                process.kill()
                await process.wait()
        text = output.decode("utf-8", "replace")
        if process.returncode != 0:
            raise parse_error(errors.decode("utf-8", "replace") or text)
        return text


class RestApi(ScontrolApi):
    """Reads through slurmrestd, and changes through scontrol.

    No version of slurmrestd supports all changes.
    """

    def __init__(self, target: SlurmTarget, *, is_poll: bool = False) -> None:
        super().__init__(target, is_poll=is_poll)
        self._url = target.url.rstrip("/")
        self._user = target.user
        self._token_file = target.token_file
        self._session: aiohttp.ClientSession | None = None
        self._version = ""

    async def open(self) -> None:
        self._session = make_session()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def node(self, name: str) -> SlurmNode:
        try:
            return await super().node(name)
        except SchedulerError as error:
            if error.code != "strange_answer":
                raise
        # For a node that does not exist, slurmrestd 24.11 gives an error without a cause.
        nodes = [node for node in await self.nodes() if node.name == name]
        return _first(nodes, f"no node is called {name}", "no_such_node")

    async def _show(self, what: str, key: str, *names: str) -> list[JsonObject]:
        version = await self._newest_version()
        path = f"{what}/{quote(names[0], safe='')}" if names else f"{what}s"
        await self._wait_for_turn(self._user, 2 if what == "node" else 1)
        return read_records(await self._get(f"/slurm/{version}/{path}"), key, "slurmrestd")

    async def _newest_version(self) -> str:
        """Return the newest API version in the server's OpenAPI document."""
        if not self._version:
            try:
                paths = load_json(await self._get("/openapi/v3"))["paths"]
            except ValueError, KeyError, TypeError:
                reason = "slurmrestd returned no OpenAPI document"
                raise SchedulerError(reason, "strange_answer", again=True) from None
            matches = (re.match(r"/slurm/(v\d+\.\d+\.\d+)/nodes", path) for path in paths)
            versions = {match[1] for match in matches if match}
            if not versions:
                reason = "slurmrestd offers no version of the API"
                raise SchedulerError(reason, "not_supported", again=False)
            self._version = max(
                versions, key=lambda version: [int(part) for part in version[1:].split(".")]
            )
        return self._version

    async def _get(self, path: str) -> str:
        assert self._session is not None
        headers = {"X-SLURM-USER-NAME": self._user}
        if self._token_file:
            headers["X-SLURM-USER-TOKEN"] = read_token(self._token_file)
        timeout = aiohttp.ClientTimeout(total=self._seconds)
        try:
            async with self._session.get(
                self._url + path, headers=headers, timeout=timeout, allow_redirects=False
            ) as answer:
                text = await read_text(answer)
                status = answer.status
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            reason = f"slurmrestd cannot be reached: {error or 'no answer in time'}"
            raise SchedulerError(reason, "unreachable", again=True) from None
        if status in (401, 403) or "authentication" in text.lower()[:300]:
            reason = f"slurmrestd rejects the token ({status})"
            raise SchedulerError(reason, "unauthorised", again=True)
        if status != 200 and not text.lstrip().startswith("{"):
            reason = f"slurmrestd: {status} {text[:200].strip()}"
            raise SchedulerError(reason, "strange_answer", again=status >= 500)
        return text


def _own_user() -> str:
    """Return the name of the user that scontrol runs as, or the number of one without a name."""
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return str(os.geteuid())


# Parsing. Pure.


def read_records(text: str, key: str, program: str) -> list[JsonObject]:
    """Return the list at `key` of a JSON answer.

    Raises:
        SchedulerError: the answer reports errors, or has another format.
    """
    try:
        answer = load_json(text)
        errors = [
            str(error.get("error") or error.get("description") or error)
            for error in answer.get("errors") or ()
        ]
        records = answer.get(key)
    except ValueError, AttributeError:
        reason = f"the answer of {program} is not JSON"
        raise SchedulerError(reason, "strange_answer", again=True) from None
    if errors:
        raise parse_error("; ".join(errors))
    if not isinstance(records, list):
        reason = f"the answer of {program} has no {key}"
        raise SchedulerError(reason, "strange_answer", again=True)
    return records


def parse_error(text: str) -> SchedulerError:
    """Return the error for a message of scontrol or slurmrestd."""
    message = " ".join(text.split())[:300]
    lowered = message.lower()
    for part, code, again in _ERRORS:
        if part in lowered:
            if code == "no_rights":
                message += ": the deliverer's user needs AdminLevel=Administrator in Slurm"
            return SchedulerError(message, code, again=again)
    reason = message or "scontrol failed without a message"
    return SchedulerError(reason, "strange_answer", again=True)


def parse_node(record: JsonObject) -> SlurmNode:
    """Return a node from any version of the API.

    The state is a word with `state_flags`, or a list of words.
    """
    partitions = record.get("partitions") or ()
    states = _states(record.get("state")) | _states(record.get("state_flags"))
    # Slurm 24.11 keeps showing the reason of a node that was resumed.
    has_reason = any(state.startswith(("DRAIN", "DOWN", "FAIL")) for state in states)
    return SlurmNode(
        name=str(record.get("name")),
        states=states,
        reason=str(record.get("reason") or "") if has_reason else "",
        partitions=tuple(partitions) if isinstance(partitions, list) else (str(partitions),),
    )


def parse_job(record: JsonObject) -> SlurmJob:
    """Return a job from any version of the API."""
    priority = record.get("priority")
    array = _number(record.get("array_job_id"))
    task = record.get("array_task_id")
    if isinstance(task, dict):
        task = task.get("number") if task.get("set", True) else None
    user = str(record.get("user_id")).rpartition("(")[2].rstrip(")")  # in lines: `name(number)`
    states = _states(record.get("job_state"))
    nodes = tuple(expand(str(record.get("nodes") or "")))
    return SlurmJob(
        job_id=_number(record.get("job_id")),
        name=str(record.get("name") or ""),
        states=states,
        nodes=nodes,
        restarts=_number(record.get("restart_cnt")),
        comment=str(record.get("comment") or ""),
        partition=str(record.get("partition") or ""),
        tasks_per_node=_number(record.get("tasks_per_node")),
        tasks=_number(record.get("tasks")),
        held=priority is not None and _number(priority) == 0,
        requeue=bool(_number(record.get("requeue", 1))),
        array_task=f"{array}_{task}" if array and str(task).isdecimal() else "",
        is_heterogeneous=bool(_number(record.get("het_job_id"))),
        user=int(user) if user.isdecimal() else None,
        excluded=_node_list(record.get("excluded_nodes")),
        required=_node_list(record.get("required_nodes")),
        reason=_job_reason(record),
        suspend_wall=_wall_time(record.get("suspend_time")),
        seconds_before_suspend=_number(record.get("pre_sus_time")),
        start_wall=0.0 if "PENDING" in states else _wall_time(record.get("start_time")),
        failed_wall=_wall_time(record.get("end_time")) if states & FAILED else 0.0,
        folder=str(record.get("current_working_directory") or ""),
        output=str(record.get("standard_output") or ""),
        errors=str(record.get("standard_error") or ""),
        admin_comment=str(record.get("admin_comment") or ""),
        gpus=_gpus(nodes, record.get("gres_detail") or []),
    )


def _gpus(nodes: tuple[str, ...], details: list[str]) -> dict[str, tuple[int, ...]]:
    """Read one text for each node, such as `gpu:a100:3(IDX:0-1,3),nic:1(IDX:0)`."""
    found: dict[str, tuple[int, ...]] = {}
    for node, text in zip(nodes, details, strict=True) if len(nodes) == len(details) else ():
        lists = re.findall(r"(?:^|,)gpu\b[^(,]*\(IDX:([\d,-]+)\)", text)
        found[node] = tuple(map(int, _node_list(f"[{','.join(lists)}]"))) if lists else ()
    return found


def _job_reason(record: JsonObject) -> str:
    """Return why a job waits. JSON has a failed Prolog only in the description."""
    reason = str(record.get("state_reason") or record.get("reason") or "")
    texts = (str(record.get("state_description")), reason.replace("_", " "))
    return next((text for text in texts if text in FAILED_STARTS), reason)


def _wall_time(value: Any) -> float:
    """Return a time of Slurm as seconds since 1970. scontrol's lines have the local time."""
    try:
        return datetime.fromisoformat(value).timestamp()
    except TypeError, ValueError, OverflowError:
        return _number(value)


def _node_list(text: object) -> tuple[str, ...]:
    try:
        return tuple(expand(text)) if isinstance(text, str) and text != "(null)" else ()
    except ValueError:  # a user's text
        return ()


def parse_lines(text: str) -> list[JsonObject]:
    """Parse `scontrol --oneliner show ..`: one record a line, as `Key=value` pairs.

    A value may contain spaces, but no word that looks like `Key=`. Users can put such words into
    names and comments, so a job's numbers are read from the start of its line only.
    """
    records = []
    for line in text.splitlines():
        pairs = (part.partition("=") for part in re.split(r"\s+(?=[A-Z][\w:/.-]*=)", line.strip()))
        record: JsonObject = {_KEYS[key]: value for key, _, value in pairs if key in _KEYS}
        if not record:
            continue
        if numbers := re.match(r"JobId=(\d+)(?: ArrayJobId=(\d+) ArrayTaskId=(\S+))?", line):
            record.update(job_id=numbers[1], array_job_id=numbers[2], array_task_id=numbers[3])
        if leader := re.match(r"JobId=\d+ HetJobId=(\d+)", line):
            record["het_job_id"] = leader[1]
        details = re.findall(r"\sNodes=(\S+) CPU_IDs=\S* Mem=\S* GRES=(\S*)", line)
        record["gres_detail"] = [text for nodes, text in details for _ in _node_list(nodes)]
        if "partitions" in record:
            record["partitions"] = record["partitions"].split(",")
        if "reason" in record:  # without `[user@time]` at its end
            record["reason"] = re.sub(r"\s*\[[^\[\]]*@[^\[\]]*\]$", "", record["reason"])
        if record.get("nodes") == "(null)":
            record["nodes"] = ""
        try:
            expand(record.get("nodes", ""))
        except ValueError:  # a user's text
            record["nodes"] = ""
        per_node = str(record.get("tasks_per_node", "")).partition(":")[0]
        record["tasks_per_node"] = int(per_node) if per_node.isdecimal() else 0
        records.append(record)
    return records


def _states(value: Any) -> frozenset[str]:
    words = value if isinstance(value, list) else str(value or "").replace("+", " ").split()
    return frozenset(str(word).strip("*").upper() for word in words)


def _number(value: Any) -> int:
    """Return a number that newer versions wrap as `{"set", "infinite", "number"}`."""
    if isinstance(value, dict):
        return int(value.get("number") or 0) if value.get("set", True) else 0
    try:
        return int(value or 0)
    except ValueError:  # `N/A`, or a user's text: one job must not fail the list of all
        return 0


def choose_job(jobs: list[SlurmJob], nodes: set[str]) -> SlurmJob:
    """Return the job that an order means, of several with the same name.

    Live jobs come first; then those on `nodes`, those with Outrider's comment, and those that have
    run before (a successor in the queue has not). A criterion that matches no job is skipped.

    Raises:
        SchedulerError: several jobs match. None is ended on a guess.
    """
    live = [job for job in jobs if job.states & {*RUNNING, "PENDING"} and not job.states & ENDED]
    # Slurm may still requeue a job that a failing node ended, and lists it for minutes beside its
    # successor.
    live = live or [max(jobs, key=lambda job: (not job.states & ENDED, job.job_id))]
    criteria: tuple[Callable[[SlurmJob], bool], ...] = (
        lambda job: bool(nodes & set(job.nodes)),
        lambda job: read_fence(job.comment) is not None,
        lambda job: bool(job.restarts or job.states & RUNNING),
    )
    for matches in criteria:
        live = [job for job in live if matches(job)] or live
    if len(live) > 1:
        numbers = ", ".join(str(job.job_id) for job in live[:5])
        reason = (
            f"{len(live)} jobs are called {live[0].name} ({numbers}):"
            " set the job's number in `jobs` of [[alerts.slurm]]"
        )
        raise SchedulerError(reason, "ambiguous", again=False)
    return live[0]


def _job_among(records: list[JsonObject], job_id: int) -> SlurmJob:
    """Return a job from the answer about its number, which may list a whole array."""
    # A line break in a user's text can forge any record but the first.
    records = [
        record for record in records if record.get("array_job_id") == records[0].get("array_job_id")
    ]
    own = [record for record in records if _number(record.get("job_id")) == job_id]
    return parse_job(_first(own or records, f"there is no job {job_id}", "no_such_job"))


def _first[T](items: list[T], reason: str, code: str) -> T:
    if not items:
        raise SchedulerError(reason, code, again=False)
    return items[0]
