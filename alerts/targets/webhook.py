"""Signed HTTP POSTs to a receiver, and the check of such a signature.

Source: Standard Webhooks (headers webhook-id, webhook-timestamp, webhook-signature).
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
import structlog
from standardwebhooks.webhooks import Webhook, WebhookVerificationError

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
from detectors.ledger.protocol import OutboxRow
from outrider.config.targets import Target
from outrider.errors import InputError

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
        body = self._redactor.body(row.body)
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


def read_secrets(paths: Sequence[str]) -> tuple[str, ...]:
    """Return the secrets in `paths`, one a file, in order.

    Raises:
        InputError: a file cannot be read or holds no base64 secret.
    """
    secrets = []
    for path in paths:
        try:
            secret = Path(path).read_text(encoding="ascii").strip()
            Webhook(secret)
        except OSError as error:
            message = f"webhook secret cannot be read: {error.strerror}"
            raise InputError(message, file=path) from None
        except (ValueError, RuntimeError, UnicodeDecodeError):
            raise InputError("holds no base64 webhook secret", file=path) from None
        secrets.append(secret)
    return tuple(secrets)


def signed_headers(
    secrets: Sequence[str], message_id: str, body: str, now_wall: float
) -> dict[str, str]:
    """Return the headers of one delivery, with a signature for each secret (key rotation).

    Args:
        now_wall: seconds since 1970. Receivers refuse a message more than five minutes off.
    """
    moment = datetime.fromtimestamp(int(now_wall), tz=UTC)
    signatures = [
        Webhook(secret).sign(msg_id=message_id, timestamp=moment, data=body) for secret in secrets
    ]
    return {
        "webhook-id": message_id,
        "webhook-timestamp": str(int(now_wall)),
        "webhook-signature": " ".join(signatures),
        "content-type": "application/json",
    }


def verify(secrets: Sequence[str], body: bytes, headers: Mapping[str, str]) -> None:
    """Accept a message that was signed with any of `secrets`.

    Raises:
        WebhookVerificationError: no signature matches, a header is missing, or the timestamp is
            more than five minutes off.
    """
    failure: Exception = WebhookVerificationError("no secret is configured")
    for secret in secrets:
        try:
            Webhook(secret).verify(body, dict(headers), json_parse=False)
            return
        except (WebhookVerificationError, ValueError) as error:
            failure = error
    raise WebhookVerificationError(str(failure))


def make_sender(target: Target, around: SenderContext) -> WebhookSender:
    """Return the sender of a table; this is the kind's entry point."""
    return WebhookSender(target, Redactor(around.settings.redact))
