"""The meaning of HTTP answers for deliveries."""

import asyncio
import contextlib
import time

import aiohttp
import pytest

from alerts.sender import RETRY_AFTER_MAX, classify_answer
from alerts.targets.webhook import post
from outrider.config.targets import Target


@pytest.mark.parametrize(
    ("status", "outcome", "code"),
    [
        (200, "accepted", "accepted"),
        (202, "accepted", "accepted"),
        (204, "accepted", "accepted"),
        (301, "refused", "redirect"),
        (307, "refused", "redirect"),
        (400, "refused", "refused"),
        (413, "refused", "refused"),
        (422, "refused", "refused"),
        (401, "retry", "unauthorised"),
        (403, "retry", "unauthorised"),
        (404, "retry", "not_found"),
        (408, "retry", "error"),
        (429, "retry", "error"),
        (500, "retry", "error"),
        (503, "retry", "error"),
        (410, "gone", "gone"),
    ],
)
def test_classifies_status(status: int, outcome: str, code: str) -> None:
    attempt = classify_answer(status, None, "http://elsewhere/", "", 0.0)
    assert (attempt.outcome, attempt.reason_code) == (outcome, code)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("7", 7.0),
        ("-3", 0.0),
        ("999999999", RETRY_AFTER_MAX),
        ("Thu, 01 Jan 1970 00:01:40 GMT", 40.0),
        ("soon", None),
        ("nan", None),
        ("inf", RETRY_AFTER_MAX),
        ("-inf", 0.0),
        ("1e999", RETRY_AFTER_MAX),
        ("Mon, 99999999999999999999 Jan 2020 00:00:00 GMT", None),
        (None, None),
    ],
)
def test_limits_retry_after(header: str | None, seconds: float | None) -> None:
    assert classify_answer(503, header, None, "", 60.0).retry_seconds == seconds


@pytest.mark.parametrize("ending", ["stalls", "breaks", "never ends"])
@pytest.mark.parametrize(
    ("status", "outcome"), [(200, "accepted"), (503, "retry"), (410, "gone"), (422, "refused")]
)
async def test_status_decides_even_if_body_is_incomplete(
    ending: str, status: int, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Do not retry a success because its body did not arrive."""
    over = asyncio.Event()
    if ending == "stalls":  # the time-out comes after the headers, however long those take
        read = aiohttp.StreamReader.read

        async def read_briefly(stream: aiohttp.StreamReader, size: int) -> bytes:
            return await asyncio.wait_for(read(stream, size), 0.01)

        monkeypatch.setattr(aiohttp.StreamReader, "read", read_briefly)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 {status} X\r\nContent-Length: 999999999\r\n\r\n".encode())
        with contextlib.suppress(ConnectionError):
            while ending == "never ends" and not over.is_set():
                writer.write(b"x" * 65536)
                await writer.drain()
            if ending == "stalls":
                await over.wait()
            writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    target = Target(name="t", url=url, secret_files=("unused",), timeout_seconds=60.0)
    async with aiohttp.ClientSession() as session:
        attempt = await post(
            session, target, ("a2V5a2V5a2V5a2V5a2V5a2V5",), "id", "{}", time.time()
        )
    assert (attempt.outcome, attempt.status) == (outcome, status)
    over.set()
    server.close()
