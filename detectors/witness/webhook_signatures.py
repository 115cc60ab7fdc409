"""Sign webhooks, and check the signature of what their receivers send back.

Source: Standard Webhooks (headers webhook-id, webhook-timestamp, webhook-signature).
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from standardwebhooks.webhooks import Webhook, WebhookVerificationError

from outrider.base.errors import InputError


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
        except ValueError, RuntimeError, UnicodeDecodeError:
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
