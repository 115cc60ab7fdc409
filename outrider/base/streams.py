"""Split a stream of bytes into lines."""

from collections.abc import AsyncIterable, AsyncIterator


async def lines_of(chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    """Yield the lines that are not blank, of any length; aiohttp's own reader has a limit."""
    waiting: list[bytes] = []
    async for chunk in chunks:
        waiting.append(chunk)
        if b"\n" in chunk:
            *lines, rest = b"".join(waiting).split(b"\n")
            waiting = [rest]
            for line in filter(bytes.strip, lines):
                yield line
    if (last := b"".join(waiting)).strip():
        yield last
