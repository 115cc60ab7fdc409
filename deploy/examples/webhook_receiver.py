"""An example receiver of Outrider's webhooks.

It verifies the signature, ignores repeated and outdated messages, and then acts.

    pip install aiohttp standardwebhooks
    python webhook_receiver.py /path/to/webhook.key [COMMAND ..]

Each message is printed. For a restart, COMMAND is run: it must end the job, start it again and
return. It gets the variables of the next attempt, and the order as JSON on its standard input.
Only COMMAND knows your jobs, so it must leave one alone that is not `user`'s, that your scheduler
has cancelled or queued, that has a successor, or that has ended if the order has `only_if_running`.
With `end_first`, it must fail unless all old ranks have ended.

Store `seen` and `fences` in your database, in the same transaction as the work. Then each message
takes effect once, however often it is delivered.
"""

import asyncio
import json
import os
import sys
import uuid
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path

from aiohttp import ClientSession, web
from standardwebhooks.webhooks import Webhook, WebhookVerificationError


def make_receiver(secret: str, act) -> web.Application:
    """Return an application that calls `act(kind, data)` for each new message.

    An exception in `act` becomes a status 500, and the message is delivered again.
    """
    seen: set[str] = set()
    fences: dict[tuple, int] = {}
    #: Job -> the last attempt that an order has ended.
    ended: dict[tuple, int] = {}
    locks: dict[tuple, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def receive(request: web.Request) -> web.Response:
        raw = await request.read()
        try:
            Webhook(secret).verify(raw, dict(request.headers), json_parse=False)
        except WebhookVerificationError as error:
            return web.json_response({"status": "refused", "why": str(error)}, status=401)
        message = json.loads(raw)
        # The work continues if the sender stops waiting for it.
        work = handle(request.headers["webhook-id"], message["type"], message["data"])
        return web.json_response({"status": await asyncio.shield(work)})

    async def handle(name: str, kind: str, data: dict) -> str:
        fields = ("job", "launch", "user") if kind.startswith("job.") else ("node",)
        subject = tuple(map(data.get, fields))
        is_order = kind.endswith(".requested")
        async with locks[subject]:  # a repeat waits for the work that is under way
            if name in seen:
                return "repeated"
            if is_order and data["fence"] < fences.get(subject, 0):
                return "old fence"
            is_restart = kind == "job.restart.requested"
            if is_restart and data["attempt"] <= ended.get(subject, 0):
                return "old attempt"
            if not data["dry_run"]:
                await act(kind, data)
                if is_restart:
                    ended[subject] = data["attempt"]
            seen.add(name)
            if is_order:
                fences[subject] = data["fence"]
            return "done"

    application = web.Application(client_max_size=1 << 20)
    application.router.add_post("/webhooks", receive)
    return application


async def show(kind: str, data: dict) -> None:
    """Print the message. Call your scheduler here instead.

    Before a restart, ask it whether `launch` and `attempt` still run, and as `user`: after the loss
    of a ledger an order may come again under a new id.
    """
    print(kind, json.dumps(data), flush=True)


def restart_with(command: list[str]):
    """Return an `act` that runs a command for each restart."""

    async def act(kind: str, data: dict) -> None:
        await show(kind, data)
        if command and kind == "job.restart.requested":
            process = await asyncio.create_subprocess_exec(
                *command, env=os.environ | data["environment"], stdin=asyncio.subprocess.PIPE
            )
            await process.communicate(json.dumps(data).encode())
            if process.returncode:
                raise web.HTTPInternalServerError(text=f"exit status {process.returncode}")

    return act


async def report_state(witness: str, secret: str, job: str, launch: str | None, state: str) -> None:
    """Tell a witness that a job is pending, running, suspended, cancelled, completed or failed."""
    body = json.dumps({"job": job, "launch": launch, "state": state})
    name = uuid.uuid4().hex
    now = datetime.now(UTC)
    headers = {
        "webhook-id": name,
        "webhook-timestamp": str(int(now.timestamp())),
        "webhook-signature": Webhook(secret).sign(name, now, body),
    }
    async with (
        ClientSession() as session,
        session.post(f"{witness}/v1/job-state", data=body, headers=headers) as answer,
    ):
        answer.raise_for_status()


if __name__ == "__main__":
    key = Path(sys.argv[1]).read_text(encoding="ascii").strip()
    web.run_app(make_receiver(key, restart_with(sys.argv[2:])), host="127.0.0.1", port=8808)
