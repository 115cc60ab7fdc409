"""Signing and verification by Standard Webhooks."""

import base64
import time

import pytest

from alerts.targets.webhook import WebhookVerificationError, read_secrets, signed_headers, verify
from outrider.base.errors import InputError

OLD, NEW = (base64.b64encode(bytes([byte]) * 24).decode() for byte in (1, 2))
BODY = '{"type":"incident.confirmed"}'


@pytest.mark.parametrize(
    "receiver", [(OLD,), (NEW,), (NEW, OLD)], ids=["old key", "new key", "both"]
)
def test_accepts_message_signed_with_one_of_two_keys(
    receiver: tuple[str, ...],
) -> None:
    verify(receiver, BODY.encode(), signed_headers((NEW, OLD), "m1", BODY, time.time()))


@pytest.mark.parametrize(
    ("body", "skew", "secrets"),
    [
        (BODY + " ", 0, (OLD,)),
        (BODY, -600, (OLD,)),
        (BODY, 600, (OLD,)),
        (BODY, 0, (NEW,)),
        (BODY, 0, ()),
    ],
    ids=["changed body", "too old", "from the future", "other key", "no key"],
)
def test_rejects_changed_old_or_foreign_message(
    body: str, skew: float, secrets: tuple[str, ...]
) -> None:
    headers = signed_headers((OLD,), "m1", BODY, time.time() + skew)
    with pytest.raises(WebhookVerificationError):
        verify(secrets, body.encode(), headers)


def test_rejects_message_without_signature() -> None:
    with pytest.raises(WebhookVerificationError):
        verify((OLD,), BODY.encode(), {"webhook-id": "m1"})


def test_reports_invalid_secret_file_without_its_contents(tmp_path) -> None:
    with pytest.raises(InputError, match=r"missing\.key"):
        read_secrets([str(tmp_path / "missing.key")])
    bad = tmp_path / "bad.key"
    bad.write_text("not base64 !!")
    with pytest.raises(InputError, match=r"bad\.key") as caught:
        read_secrets([str(bad)])
    assert "not base64 !!" not in str(caught.value)
