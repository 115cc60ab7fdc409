"""Deprecated: use `alerts.sender` and `alerts.registry`."""

from alerts.registry import make_senders
from alerts.sender import ANSWER_BYTES_MAX, Attempt, Sender, make_session, read_text
from alerts.targets.webhook import WebhookSender
from outrider.deprecation import warn_renamed

__all__ = [
    "ANSWER_MAX",
    "Attempt",
    "Sender",
    "WebhookSender",
    "make_senders",
    "make_session",
    "whole_text",
]

warn_renamed("alerts.senders", "alerts.sender")
ANSWER_MAX = ANSWER_BYTES_MAX
whole_text = read_text
