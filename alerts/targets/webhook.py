"""Signed HTTP POSTs to a receiver."""

from pathlib import Path

import aiohttp
import structlog
from standardwebhooks.webhooks import WebhookVerificationError

from alerts.redact import Redactor
from alerts.sender import (
    Attempt,
    SenderContext,
    classify_answer,
    make_session,
    no_answer,
    read_excerpt,
    unreachable,
)
from alerts.webhook_schema import for_receiver
from detectors.ledger.protocol import OutboxRow
from detectors.witness.webhook_signatures import read_secrets, signed_headers, verify
from outrider.base.errors import InputError
from outrider.config.targets import Target

__all__ = [
    "WebhookSender",
    "WebhookVerificationError",
    "post",
    "read_secrets",
    "signed_headers",
    "verify",
]

log = structlog.get_logger()


class WebhookSender:
    """One receiver of webhooks. Replaced secret files take effect without a restart."""

    def __init__(self, target: Target, redactor: Redactor) -> None:
        self.name = target.name
        self.types = target.types
        self.attempts_max = target.attempts_max
        self._redactor = redactor
        self._target = target
        self._secrets = read_secrets(target.secret_files)
        self._versions = self._file_versions()
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> None:
        self._session = make_session(self._target.ca_file)

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        assert self._session is not None
        body = self._redactor.body(for_receiver(row.body))
        secrets = self._current_secrets()
        return await post(self._session, self._target, secrets, row.id, body, now_wall)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    def _current_secrets(self) -> tuple[str, ...]:
        versions = self._file_versions()
        if versions != self._versions:
            try:
                self._secrets = read_secrets(self._target.secret_files)
                self._versions = versions
                log.info("secrets_reloaded", target=self.name)
            except InputError as error:  # perhaps half written: keep the old secrets
                log.warning("secrets_unreadable", target=self.name, error=str(error))
        return self._secrets

    def _file_versions(self) -> tuple[tuple[int, int], ...]:
        """Return modification time and inode of each secret file; zeros if it is missing."""
        versions = []
        for path in self._target.secret_files:
            try:
                status = Path(path).stat()
                versions.append((status.st_mtime_ns, status.st_ino))
            except OSError:
                versions.append((0, 0))
        return tuple(versions)


async def post(
    session: aiohttp.ClientSession,
    target: Target,
    secrets: tuple[str, ...],
    message_id: str,
    body: str,
    now_wall: float,
) -> Attempt:
    """POST one signed body. Redirects are not followed; failures are returned, not raised."""
    headers = signed_headers(secrets, message_id, body, now_wall)
    timeout = aiohttp.ClientTimeout(total=target.timeout_seconds)
    try:
        async with session.post(
            target.url, data=body.encode(), headers=headers, allow_redirects=False, timeout=timeout
        ) as answer:
            # The status decides, even if the body never arrives.
            text = await read_excerpt(answer)
            return classify_answer(
                answer.status,
                answer.headers.get("retry-after"),
                answer.headers.get("location"),
                text,
                now_wall,
            )
    except TimeoutError:
        return no_answer(target.timeout_seconds)
    except aiohttp.ClientConnectorCertificateError as error:
        reason = f"certificate: {error.certificate_error}"
        return Attempt(outcome="retry", reason=reason, reason_code="certificate")
    except (aiohttp.ClientError, OSError) as error:
        return unreachable(error)


def make_sender(target: Target, around: SenderContext) -> WebhookSender:
    """Return the sender of a table; this is the kind's entry point."""
    return WebhookSender(target, Redactor(around.settings.redact))
