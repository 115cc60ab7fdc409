"""Data of network drivers through ethtool.

Statistics come by the SIOCETHTOOL ioctl; forward error correction (FEC) and the memory of cables
and optical modules by ethtool netlink. Privileges: root for a module's memory, none for the rest.
Source: the kernel's Documentation/networking/ethtool-netlink.rst (FEC_GET with statistics,
MODULE_EEPROM_GET) and its headers ethtool.h, ethtool_netlink.h, genetlink.h.
"""

import array
import errno
import fcntl
import os
import socket
import struct
from pathlib import Path
from typing import Protocol

import msgspec

_SIOCETHTOOL = 0x8946
_GSTRINGS = 0x1B
_GSTATS = 0x1D
_GSSET_INFO = 0x37
_SET_STATS = 1
_NAME_BYTES = 32
#: mlx5 has about 1,500 with all queues; a larger number is an invalid answer.
_STATISTICS_MAX = 16_384

_MESSAGE = struct.Struct("=IHHII")
_GENERIC = struct.Struct("=BBH")
_ATTRIBUTE = struct.Struct("=HH")
_ERROR = 2
_REQUEST = 1
_CONTROL_ID = 0x10
_GET_FAMILY = 3
_FAMILY_ID = 1
_FAMILY_NAME = 2
_FEC_GET = 29
_EEPROM_GET = 31
_HEADER_NAME = 2
_HEADER_FLAGS = 3
_FLAG_STATISTICS = 1 << 2
_NESTED = 0x8000
_KIND = 0x3FFF
#: A driver that reads a module over a slow bus takes about 100 ms per page.
ANSWER_SECONDS = 3.0
#: Half a page of module memory: the most that one request may ask for.
HALF_BYTES = 128
#: ETHTOOL_LINK_MODE_FEC_*_BIT -> name of the mode.
_MODES = {49: "off", 50: "rs", 51: "baser", 74: "llrs"}
_FEC_COUNTERS = {2: "corrected_blocks", 3: "uncorrectable_blocks", 4: "corrected_bits"}
LANES_MAX = 16


def read_statistics(interface: str) -> dict[str, int]:
    """Return the driver's own statistics; empty if it has none. May block on a failing device.

    Raises:
        OSError: there is no such interface.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        count = _count_statistics(channel, interface)
        if not 0 < count <= _STATISTICS_MAX:
            return {}
        names_head = struct.pack("=III", _GSTRINGS, _SET_STATS, count)
        names = array.array("B", names_head + bytes(_NAME_BYTES * count))
        values = array.array("B", struct.pack("=II", _GSTATS, count) + bytes(8 * count))
        _ioctl(channel, interface, names)
        _ioctl(channel, interface, values)
    raw = names.tobytes()[12:]
    numbers = struct.unpack_from(f"={count}Q", values.tobytes(), 8)
    found = {}
    for index, number in enumerate(numbers):
        field = raw[index * _NAME_BYTES : (index + 1) * _NAME_BYTES]
        name = field.split(b"\0", 1)[0].decode("ascii", "replace").strip()
        if name:
            found[name] = number
    return found


def _count_statistics(channel: socket.socket, interface: str) -> int:
    request = array.array("B", struct.pack("=IIQI", _GSSET_INFO, 0, 1 << _SET_STATS, 0))
    try:
        _ioctl(channel, interface, request)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            return 0
        raise
    mask, count = struct.unpack_from("=QI", request.tobytes(), 8)
    return int(count) if mask else 0


def _ioctl(channel: socket.socket, interface: str, buffer: array.array[int]) -> None:
    address, _ = buffer.buffer_info()
    request = struct.pack("16sP16x", interface.encode()[:15], address)
    fcntl.ioctl(channel.fileno(), _SIOCETHTOOL, request)


class Fec(msgspec.Struct, frozen=True, kw_only=True):
    """Forward error correction of a port.

    active: the mode in use; empty if the driver does not report it.
    configured: the modes that are allowed.
    totals: counter -> value of the port. lanes: counter -> value of each lane. Counters that the
        driver lacks are absent.
    """

    active: str = ""
    configured: tuple[str, ...] = ()
    totals: dict[str, int] = {}
    lanes: dict[str, tuple[int, ...]] = {}


class EthtoolBackend(Protocol):
    """Answers ethtool requests.

    Both requests may block, and raise OSError; EOPNOTSUPP where the driver lacks the data.
    """

    def fec(self, interface: str) -> Fec: ...

    def module(self, interface: str, page: int, offset: int, address: int = 0x50) -> bytes: ...

    def close(self) -> None: ...


class KernelEthtool:
    """Sends requests to the kernel, over one socket that is opened by the first request."""

    def __init__(self) -> None:
        self._channel: socket.socket | None = None
        self._family = 0
        self._sequence = 0

    def fec(self, interface: str) -> Fec:
        """Return the state and counters of error correction."""
        header = _text(_HEADER_NAME, interface) + _number(_HEADER_FLAGS, _FLAG_STATISTICS)
        return parse_fec(self._request(_FEC_GET, _attribute(1 | _NESTED, header)))

    def module(self, interface: str, page: int, offset: int, address: int = 0x50) -> bytes:
        """Return half a page of the module's memory."""
        body = _attribute(1 | _NESTED, _text(_HEADER_NAME, interface))
        body += _number(2, offset) + _number(3, HALF_BYTES)
        for kind, value in ((4, page), (5, 0), (6, address)):
            body += _attribute(kind, bytes([value]))
        return attributes(self._request(_EEPROM_GET, body)).get(7, b"")

    def close(self) -> None:
        """Close the socket."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def _request(self, command: int, body: bytes) -> bytes:
        if self._channel is None:
            flags = socket.SOCK_RAW | socket.SOCK_CLOEXEC
            self._channel = socket.socket(socket.AF_NETLINK, flags, 16)  # NETLINK_GENERIC
            self._channel.settimeout(ANSWER_SECONDS)
            answer = self._exchange(_CONTROL_ID, _GET_FAMILY, _text(_FAMILY_NAME, "ethtool"))
            family = attributes(answer).get(_FAMILY_ID, b"")
            if len(family) != 2:
                raise OSError(errno.EOPNOTSUPP, "the kernel has no ethtool netlink")
            self._family = int.from_bytes(family, "little")
        return self._exchange(self._family, command, body)

    def _exchange(self, family: int, command: int, body: bytes) -> bytes:
        assert self._channel is not None
        self._sequence += 1
        size = _MESSAGE.size + _GENERIC.size + len(body)
        head = _MESSAGE.pack(size, family, _REQUEST, self._sequence, 0)
        try:
            self._channel.send(head + _GENERIC.pack(command, 1, 0) + body)
            while True:
                answer = parse_answer(self._channel.recv(65536), self._sequence)
                if answer is not None:
                    return answer
        except TimeoutError:
            self.close()  # a late answer must not be read as the answer to the next request
            raise


class FolderEthtool:
    """Reads answers from files, for an emulated node.

    `ROOT/class/net/INTERFACE/ethtool/` contains `fec` (the attributes of an answer) and
    `module-ADDRESS-PAGE` (256 bytes; only the upper half counts for a page above 0).
    """

    def __init__(self, root: Path) -> None:
        self._net = root / "class/net"

    def fec(self, interface: str) -> Fec:
        return parse_fec(self._read(interface, "fec"))

    def module(self, interface: str, page: int, offset: int, address: int = 0x50) -> bytes:
        memory = self._read(interface, f"module-{address:02x}-{page:02x}")
        return memory[offset : offset + HALF_BYTES]

    def close(self) -> None:
        """Do nothing: no file stays open."""

    def _read(self, interface: str, name: str) -> bytes:
        try:
            return (self._net / interface / "ethtool" / name).read_bytes()
        except FileNotFoundError:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP)) from None


def parse_answer(datagram: bytes, sequence: int) -> bytes | None:
    """Return the attributes of the answer to request `sequence`; None if it is not in here.

    Raises:
        OSError: the kernel answered with an error.
    """
    offset = 0
    while offset + _MESSAGE.size <= len(datagram):
        size, kind, _, number, _ = _MESSAGE.unpack_from(datagram, offset)
        if size < _MESSAGE.size or offset + size > len(datagram):
            raise OSError(errno.EBADMSG, "an answer cut short")
        body = datagram[offset + _MESSAGE.size : offset + size]
        if number == sequence:
            if kind == _ERROR and len(body) >= 4:
                code = -int.from_bytes(body[:4], "little", signed=True)
                raise OSError(code or errno.ENODATA, os.strerror(code) if code else "no answer")
            return body[_GENERIC.size :]
        offset += _aligned(size)
    return None


def attributes(body: bytes) -> dict[int, bytes]:
    """Return netlink attributes by kind: the last of repeated ones, without truncated ones."""
    found = {}
    offset = 0
    while offset + _ATTRIBUTE.size <= len(body):
        size, kind = _ATTRIBUTE.unpack_from(body, offset)
        if size < _ATTRIBUTE.size or offset + size > len(body):
            break
        found[kind & _KIND] = body[offset + _ATTRIBUTE.size : offset + size]
        offset += _aligned(size)
    return found


def parse_fec(body: bytes) -> Fec:
    """Parse the answer to FEC_GET."""
    found = attributes(body)
    active = _MODES.get(int.from_bytes(found.get(4, b""), "little"), "")
    configured = ["auto"] if any(found.get(3, b"")) else []
    configured += _modes(attributes(found.get(2, b"")))
    totals = {}
    lanes = {}
    statistics = attributes(found.get(5, b""))
    for kind, name in _FEC_COUNTERS.items():
        raw = statistics.get(kind, b"")
        count = len(raw) // 8
        values = struct.unpack(f"={count}Q", raw[: count * 8])[: LANES_MAX + 1]
        if values:
            totals[name] = values[0]
        if len(values) > 1:
            lanes[name] = values[1:]
    return Fec(active=active, configured=tuple(configured), totals=totals, lanes=lanes)


def _modes(bitset: dict[int, bytes]) -> list[str]:
    """Return the modes of a bitset: a list of bits (attribute 3) or one number (attribute 4)."""
    modes = []
    body = bitset.get(3, b"")
    offset = 0
    while offset + _ATTRIBUTE.size <= len(body):
        size = _ATTRIBUTE.unpack_from(body, offset)[0]
        if size < _ATTRIBUTE.size:
            break
        bit = attributes(body[offset + _ATTRIBUTE.size : offset + size]).get(1, b"\xff\xff")
        modes.append(_MODES.get(int.from_bytes(bit, "little"), ""))
        offset += _aligned(size)
    packed = int.from_bytes(bitset.get(4, b""), "little")
    modes += [mode for bit_number, mode in _MODES.items() if packed >> bit_number & 1]
    return [mode for mode in modes if mode]


def _aligned(size: int) -> int:
    return (size + 3) & ~3


def _attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def _number(kind: int, value: int) -> bytes:
    return _attribute(kind, struct.pack("=I", value))


def _text(kind: int, value: str) -> bytes:
    return _attribute(kind, value.encode()[:15] + b"\0")
