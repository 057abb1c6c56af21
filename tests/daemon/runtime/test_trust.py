"""A user's CA vouches for its servers on every Python, and for no others."""

import contextlib
import datetime as dt
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from support.system.certificates import write_certificate

from patchswarm.daemon.gateway.access import server_tls
from patchswarm.daemon.runtime.trust import client_tls


@pytest.fixture
def server(tmp_path):
    """A server for localhost. Its CA, in ca.crt, has no key usage, and neither has key identifiers."""
    certificate, key = write_certificate(tmp_path / "server")
    own = x509.load_pem_x509_certificate(Path(certificate).read_bytes())
    ca_key, ca_name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=ca")
    now, day = dt.datetime.now(dt.UTC), dt.timedelta(days=1)
    for path, name, public, extension in (
        (tmp_path / "ca.crt", ca_name, ca_key.public_key(), x509.BasicConstraints(ca=True, path_length=None)),
        (Path(certificate), own.subject, own.public_key(), own.extensions[0].value),
    ):
        builder = x509.CertificateBuilder(ca_name, name, public, x509.random_serial_number(), now - day, now + day)
        signed = builder.add_extension(extension, critical=False).sign(ca_key, hashes.SHA256())
        path.write_bytes(signed.public_bytes(Encoding.PEM))
    return server_tls(certificate, key)


def shake_hands(client, server, host):
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller = client.wrap_bio(down, up, server_hostname=host)
    for end in (caller, server.wrap_bio(up, down, server_side=True)):
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    caller.do_handshake()


def test_a_ca_without_optional_extensions_vouches_for_its_server(server, tmp_path):
    shake_hands(client_tls(tmp_path / "ca.crt"), server, "localhost")


def test_another_name_or_another_ca_is_refused(server, tmp_path):
    for ca_file, host in ((tmp_path / "ca.crt", "other"), (write_certificate(tmp_path / "other")[0], "localhost")):
        with pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(client_tls(ca_file), server, host)
