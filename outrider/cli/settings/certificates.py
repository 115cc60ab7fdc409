"""Issue a site's TLS certificates from an authority of its own."""

import ipaddress
import os
from collections.abc import Collection
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from outrider.base.errors import InputError
from outrider.base.system.atomic_files import replacing
from outrider.base.system.tls import accepts_host
from outrider.config.agent import AgentSection
from outrider.config.site import Config
from outrider.config.witness import WitnessSection

#: The name in the certificate that all agents share. It lets none of them pose as a witness.
AGENT_NAME: Final = "outrider-agent"
#: An expired certificate would stop the site, and the tokens beside it do not expire either.
LIFETIME: Final = timedelta(days=3650)
#: A certificate is valid from this long ago, for machines whose clocks are behind.
CLOCK_SKEW: Final = timedelta(days=1)

_Issued = tuple[x509.Certificate, ec.EllipticCurvePrivateKey]


def issue_certificates(config: Config, *, renew: bool = True) -> list[Path]:
    """Write the certificates of witnesses and agents, and the authority if there is none.

    Args:
        renew: replace those that exist. Otherwise they are kept: another site may be using them.

    Returns:
        The files that were written.

    Raises:
        InputError: the configuration names no such files, one is another authority's or is kept
            without a host's name, or one cannot be read or written.
    """
    members = config.get(WitnessSection).members
    authorities = {member.tls_ca for member in members}
    if len(authorities) != 1 or "" in authorities:
        reason = "each needs tls_cert, tls_key and the same tls_ca"
        raise InputError(reason, file=str(config.path), key="witness.members")
    names: dict[tuple[str, str], list[str]] = {}
    for member in members:
        own = names.setdefault((member.tls_cert, member.tls_key), ["localhost", "127.0.0.1"])
        own.append(member.address)
    agent = config.get(AgentSection)
    if agent.metrics_tls_cert:
        names.setdefault((agent.metrics_tls_cert, agent.metrics_tls_key), []).append(AGENT_NAME)
    ca_file = Path(authorities.pop())
    files: dict[Path, bytes] = {}
    try:
        if ca_file.exists():
            authority = _read_authority(ca_file)
        else:
            authority = _issue("Outrider's authority")
            files[ca_file.with_suffix(".key")] = _key_pem(authority)
            files[ca_file] = _certificate_pem(authority)
        for (cert_file, key_file), hosts in names.items():
            before = _names_in(Path(cert_file), authority)
            if not renew and Path(cert_file).exists():
                if not all(accepts_host(cert_file, key_file, host) for host in hosts):
                    raise InputError("is for other machines: remove it first", file=cert_file)
                continue
            issued = _issue("Outrider", dict.fromkeys((*hosts, *before)), authority)
            files[Path(key_file)] = _key_pem(issued)
            own_key = _key_pem(issued) if cert_file == key_file else b""
            files[Path(cert_file)] = _certificate_pem(issued) + own_key
        for path, content in files.items():
            _write(path, content)
    except OSError as error:
        raise InputError(f"cannot be used: {error.strerror}", file=error.filename) from None
    return list(files)


def _read_authority(ca_file: Path) -> _Issued:
    """Return the key beside the file of authorities, and that one of them which belongs to it."""
    key_file = ca_file.with_suffix(".key")
    try:
        key = serialization.load_pem_private_key(key_file.read_bytes(), None)
        for certificate in x509.load_pem_x509_certificates(ca_file.read_bytes()):
            is_own = certificate.public_key() == key.public_key()
            if is_own and isinstance(key, ec.EllipticCurvePrivateKey):
                return certificate, key
    except FileNotFoundError, TypeError, ValueError:
        pass
    reason = f"has no authority with the key in {key_file}: renew where that key is"
    raise InputError(reason, file=str(ca_file))


def _names_in(path: Path, authority: _Issued) -> list[str]:
    """Return the names that a renewal keeps: clients with the configuration before use them."""
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        certificate.verify_directly_issued_by(authority[0])
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        return [str(name.value) for name in names.value]
    except FileNotFoundError, x509.ExtensionNotFound:
        return []
    except InvalidSignature, TypeError, ValueError:
        reason = "is not from the site's own authority: to replace it, remove it first"
        raise InputError(reason, file=str(path)) from None


def _issue(name: str, hosts: Collection[str] = (), authority: _Issued | None = None) -> _Issued:
    """Return a server's certificate with a new key; without `authority`, a new authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    issuer, signer = (authority[0].subject, authority[1]) if authority else (subject, key)
    now = datetime.now(UTC)
    is_authority = authority is None
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + LIFETIME * (2 if is_authority else 1))
        .add_extension(x509.BasicConstraints(is_authority, None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
    )
    if not is_authority:
        uses = [ExtendedKeyUsageOID.SERVER_AUTH]
        if AGENT_NAME not in hosts:  # etcd admits witnesses, and no GPU node
            uses.append(ExtendedKeyUsageOID.CLIENT_AUTH)
        builder = builder.add_extension(
            x509.SubjectAlternativeName(map(_general_name, hosts)), critical=False
        ).add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    return builder.sign(signer, hashes.SHA256()), key


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host.encode("idna").decode())
    except UnicodeError:
        raise InputError(f"{host!r} is not a host name", key="witness.members") from None


def _certificate_pem(issued: _Issued) -> bytes:
    return issued[0].public_bytes(serialization.Encoding.PEM)


def _key_pem(issued: _Issued) -> bytes:
    return issued[1].private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write(path: Path, content: bytes) -> None:
    """Replace a file. It keeps its owner and mode: root may renew what a service must read."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path, private=b"PRIVATE KEY" in content, durable=True) as file:
        before = (path if path.exists() else path.parent).stat()
        if os.geteuid() == 0:
            os.fchown(file.fileno(), before.st_uid, before.st_gid)
        if path.exists():
            os.fchmod(file.fileno(), before.st_mode & 0o777)
        file.write(content)
