"""TLS contexts of Outrider's listeners and clients: at least TLS 1.2, certificates always verified.

Certificates are renewed by replacing files (cert-manager, Vault's agent, certbot), without a signal
to the process. So each context checks its files when a connection begins, which takes one stat per
file, and reloads them if they changed. Open connections keep what they have. Unusable files change
nothing.
"""

import functools
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from outrider.base.errors import InputError

#: When an operator is warned of a certificate that was not renewed: this time before its end, but
#: not before this share of its life is left. Programs renew at a third of the life (30 of 90 days),
#: and certificates that are valid for a day only some hours before their end.
EXPIRY_WARNING_SECONDS: Final = 14 * 86400
EXPIRY_WARNING_SHARE: Final = 0.25
#: The same for the critical alert: a weekend.
EXPIRY_CRITICAL_SECONDS: Final = 2 * 86400
EXPIRY_CRITICAL_SHARE: Final = 0.1
#: X509_V_FLAG_NO_CHECK_TIME of OpenSSL, which Python's `ssl` does not define.
_NO_CHECK_TIME: Final = 0x200000

#: Changed files that were unusable, since the process began, by `certificate` and `authority`.
#: Global, because the contexts are made in many places; a key exists once there is such a context.
reload_failures: Counter[str] = Counter()


class EventLog(Protocol):
    """A structured logger, such as structlog's or the agent's."""

    def info(self, event: str, **fields: Any) -> Any: ...

    def warning(self, event: str, **fields: Any) -> Any: ...


class Validity(NamedTuple):
    """Validity period of a certificate, in seconds since 1970."""

    not_before: float
    not_after: float

    def remaining_seconds(self, now_wall: float) -> float:
        """Return how long the certificate is still valid; negative: it has expired."""
        return self.not_after - now_wall

    def expires_soon(self, now_wall: float) -> bool:
        """Return whether an operator should be warned, by the same limits as the alert."""
        lifetime = self.not_after - self.not_before
        limit = min(EXPIRY_WARNING_SECONDS, EXPIRY_WARNING_SHARE * lifetime)
        return self.remaining_seconds(now_wall) < limit


class ReloadingContext(ssl.SSLContext):
    """A context that gives each new connection the newest usable files. Thread-safe.

    The base class itself is not configured: it trusts no authority and has no certificate.

    Attributes:
        validity: of a listener's certificate, with the earliest end of those in its file; of a
            client's authorities, until the last of them ends. None: the file does not say.
    """

    validity: Validity | None

    def __new__(cls, *_: Any, server: bool, **__: Any) -> ReloadingContext:
        return super().__new__(cls, ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)

    def __init__(
        self,
        files: tuple[str, ...],
        load: Callable[[], tuple[ssl.SSLContext, Validity | None]],
        log: EventLog | None,
        *,
        server: bool,
    ) -> None:
        """Load the files.

        Args:
            files: paths whose changes are detected.
            load: makes a context of them.
            log: receives reloads and refusals.
            server: whether this is a listener's context.

        Raises:
            InputError: the files are unusable.
        """
        self._files = files
        self._load = load
        self._log = log
        self._part = "certificate" if server else "authority"
        self._lock = threading.Lock()
        reload_failures[self._part] += 0
        self._loaded_stamps: object = self._stamps()
        self._newest, self.validity = load()

    def reload_if_changed(self) -> None:
        """Reload the files if they were replaced.

        Unusable files are logged and counted once, and the context from before remains in use.
        """
        with self._lock:
            stamps = self._stamps()
            if stamps == self._loaded_stamps:
                return
            try:
                newest, validity = self._load()
            except InputError as error:
                # Certificate and key are replaced one after the other: try again with both.
                if self._stamps() != stamps:
                    return
                self._loaded_stamps = stamps
                reload_failures[self._part] += 1
                if self._log is not None:
                    self._log.warning(
                        "tls_files_refused",
                        error=str(error),
                        instead="those from before are still in use",
                    )
                return
            self._newest = newest
            self.validity = validity
            # Files that change while they are read are read once more: certificate and key always
            # match, but they may be the ones from before.
            self._loaded_stamps = stamps if self._stamps() == stamps else None
            if self._log is not None:
                self._log.info(
                    "tls_files_reloaded",
                    file=self._files[0],
                    not_after=validity.not_after if validity else None,
                )

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        """Begin a connection of asyncio; see `ssl.SSLContext.wrap_bio`."""
        self.reload_if_changed()
        return self._newest.wrap_bio(*args, **options)

    def wrap_socket(self, *args: Any, **options: Any) -> ssl.SSLSocket:
        """Begin a blocking connection; see `ssl.SSLContext.wrap_socket`."""
        self.reload_if_changed()
        return self._newest.wrap_socket(*args, **options)

    def _stamps(self) -> tuple[tuple[int, ...], ...]:
        """Return values that change when a file is replaced, written or chmodded.

        Links are followed, because a renewal may replace the link.
        """
        found: list[tuple[int, ...]] = []
        for file in self._files:
            try:
                status = Path(file).stat()
            except OSError as error:
                found.append((error.errno or 0,))
                continue
            times = (status.st_mtime_ns, status.st_ctime_ns)
            found.append((status.st_dev, status.st_ino, status.st_size, *times))
        return tuple(found)


def server_context(
    cert_file: str, key_file: str, log: EventLog | None = None, clients_ca: str = ""
) -> ReloadingContext:
    """Return the context of a listener.

    Args:
        cert_file: PEM file with the certificate, followed by intermediate ones.
        key_file: PEM file with its key.
        log: receives reloads and refusals.
        clients_ca: PEM file with the authorities of clients, which may then show a certificate.

    Raises:
        InputError: a file cannot be read or used for a listener, or every user can read the key.
    """

    def load() -> tuple[ssl.SSLContext, Validity]:
        context, validity = _load_server(cert_file, key_file)
        if clients_ca:
            context.verify_mode = ssl.CERT_OPTIONAL
            try:
                context.load_verify_locations(clients_ca)
            except OSError as error:
                raise InputError(
                    f"holds no certificate: {_reason(error)}", file=clients_ca
                ) from None
        return context, validity

    return ReloadingContext(
        (*filter(None, (cert_file, key_file, clients_ca)),), load, log, server=True
    )


def verifying_context(ca_file: str = "") -> ssl.SSLContext:
    """Return a client's context that verifies chain, name and dates, and never reloads its file.

    Args:
        ca_file: PEM file with the only authorities to trust; empty: the system's.

    Raises:
        OSError: the file has no certificate.
    """
    return _lenient(ssl.create_default_context(cafile=ca_file or None))


@functools.cache
def system_context() -> ssl.SSLContext:
    """Return the shared context of clients that trust the system's authorities."""
    return verifying_context()


def _lenient(context: ssl.SSLContext) -> ssl.SSLContext:
    """Accept certificates without the extensions that RFC 5280 asks for, as curl and Go do.

    An authority from a plain `openssl req -x509` has no key usage, and many BMCs have none.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


def client_context(
    ca_file: str, log: EventLog | None = None, cert_file: str = "", key_file: str = ""
) -> ReloadingContext:
    """Return the context of a client.

    Args:
        ca_file: PEM file with the only authorities to trust; empty: the system's, as they are now.
        log: receives reloads and refusals.
        cert_file, key_file: the client's own certificate; empty: it shows none.

    Raises:
        InputError: a file has no certificate.
    """

    def load() -> tuple[ssl.SSLContext, Validity | None]:
        context, validity = _load_client(ca_file)
        if cert_file:
            try:
                context.load_cert_chain(cert_file, key_file, password=lambda: "")
            except OSError as error:
                reason = f"cannot be used as certificate with the key {key_file}: {_reason(error)}"
                raise InputError(reason, file=cert_file) from None
        return context, validity

    return ReloadingContext(
        (*filter(None, (ca_file, cert_file, key_file)),), load, log, server=False
    )


def certificate_metrics(
    listener: str, context: ReloadingContext | None
) -> Iterator[tuple[str, tuple[str, ...], float]]:
    """Yield (metric, label values, value) for a listener's certificate."""
    if context is not None:
        context.reload_if_changed()
        if context.validity is not None:
            not_before, not_after = context.validity
            yield "outrider_tls_not_before_timestamp_seconds", (listener,), not_before
            yield "outrider_tls_not_after_timestamp_seconds", (listener,), not_after
    for part, count in reload_failures.items():
        yield "outrider_tls_reload_failures_total", (part,), float(count)


def accepts_host(cert_file: str, key_file: str, host: str) -> bool:
    """Return whether the certificate is valid for a host name or address.

    Raises:
        InputError: the files are unusable.
    """
    context, _ = _load_server(cert_file, key_file)
    try:
        _test_handshake(context, cert_file, host)
    except ssl.CertificateError:
        return False
    return True


def validity_of(certificate: Any) -> Validity:
    """Return the validity of a certificate as `ssl.SSLSocket.getpeercert` returns it."""
    return Validity(
        float(ssl.cert_time_to_seconds(certificate["notBefore"])),
        float(ssl.cert_time_to_seconds(certificate["notAfter"])),
    )


def _load_server(cert_file: str, key_file: str) -> tuple[ssl.SSLContext, Validity]:
    try:
        mode = Path(key_file).stat().st_mode
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=key_file) from None
    if mode & 0o007:
        raise InputError(
            f"is open to everybody (mode {mode & 0o777:03o}): chmod 600", file=key_file
        )
    try:
        context = _lenient(ssl.create_default_context(ssl.Purpose.CLIENT_AUTH))
        context.num_tickets = 0  # agents resume no sessions
        # Without `password` an encrypted key would make OpenSSL ask at the terminal, and wait.
        context.load_cert_chain(cert_file, key_file, password=lambda: "")
        return context, _test_handshake(context, cert_file)
    except (OSError, ssl.SSLError) as error:
        raise InputError(
            f"cannot be used as certificate with the key {key_file}: {_reason(error)}",
            file=cert_file,
        ) from None


def _load_client(ca_file: str) -> tuple[ssl.SSLContext, Validity | None]:
    try:
        context = verifying_context(ca_file)
    except (OSError, ssl.SSLError) as error:
        raise InputError(f"holds no certificate: {_reason(error)}", file=ca_file) from None
    periods = (
        [validity_of(certificate) for certificate in context.get_ca_certs()] if ca_file else []
    )
    if not periods:
        return context, None
    first = min(period.not_before for period in periods)
    last = max(period.not_after for period in periods)
    return context, Validity(first, last)


def _test_handshake(context: ssl.SSLContext, cert_file: str, host: str | None = None) -> Validity:
    """Try a handshake in memory with a client that trusts the file's certificates.

    Expiry is not checked.

    Returns:
        The validity of the certificate, until the first one in the file ends.

    Raises:
        ssl.SSLError: no client would accept the certificate for a server, or for `host`.
    """
    client_side = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client_side.check_hostname = host is not None
    client_side.load_verify_locations(cert_file)
    client_side.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | ssl.VerifyFlags(_NO_CHECK_TIME)
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = client_side.wrap_bio(to_client, to_server, server_hostname=host)
    listener = context.wrap_bio(to_server, to_client, server_side=True)
    # As many turns as TLS 1.2 needs; 1.3 needs fewer.
    for side in (client, listener, client, listener, client):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    own = validity_of(client.getpeercert())
    others = [validity_of(certificate) for certificate in client_side.get_ca_certs()]
    return Validity(own.not_before, min(period.not_after for period in (own, *others)))


def _reason(error: OSError) -> str:
    if "PEM lib" in str(error):
        return "one of them is not a PEM file that can be read without a pass phrase"
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    return str(getattr(error, "reason", None) or error.strerror or error)
