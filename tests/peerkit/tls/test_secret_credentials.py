"""Tests the credentials of a shared secret and of the user's private secret, without a node."""

import asyncio
import os
import ssl

import grpc
import grpc.aio
import pytest
from foreign_certificates import issue

from peerkit.tls.credentials import SecretTls, create_ssl_context, load_user_tls
from peerkit.tls.errors import TlsError
from peerkit.tls.secret import MEMBER_NAME, derive_key_material


def test_secret_has_every_role_at_every_address_and_never_expires() -> None:
    tls = SecretTls(derive_key_material(["secret"]))
    certificate = ssl.PEM_cert_to_DER_cert(tls.material.chain.decode())
    tls.check_node("192.0.2.1:7000")
    assert tls.find_rejection(certificate, ["operator"]) == tls.rejection_reason == ""
    assert tls.find_rejection(issue(None).der, ["operator"])
    assert (tls.checks_identities, tls.is_denied(certificate), tls.has_rejected_files) == (False, False, False)
    assert tls.seconds_left is None


async def test_server_completes_a_handshake_only_with_a_holder_of_the_secret() -> None:
    tls, server = SecretTls(derive_key_material(["secret"])), grpc.aio.server()
    port = server.add_secure_port("127.0.0.1:0", tls.server_credentials())
    await server.start()
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls.ssl_context)
        try:
            assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
            assert await reader.read(1), "the server should start HTTP/2"
        finally:
            writer.transport.abort()
        anonymous = grpc.ssl_channel_credentials(tls.material.ca_bundle)
        options = [("grpc.ssl_target_name_override", MEMBER_NAME)]
        async with grpc.aio.secure_channel(f"127.0.0.1:{port}", anonymous, options) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await channel.unary_unary("/Service/Method", bytes, bytes)(b"", timeout=20)
        assert error.value.code() is grpc.StatusCode.UNAVAILABLE
    finally:
        await server.stop(None)


def test_context_trusts_an_intermediate_and_keeps_the_default_checks() -> None:
    default_flags = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).verify_flags
    assert create_ssl_context(ssl.PROTOCOL_TLS_CLIENT).verify_flags == default_flags | ssl.VERIFY_X509_PARTIAL_CHAIN


@pytest.mark.parametrize("host", ["127.0.0.9", "[::1]", "localhost"])
def test_private_secret_serves_loopback_for_the_user_who_loaded_it(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    tls, user_id = load_user_tls(), os.geteuid()
    assert tls.material.key == load_user_tls().material.key
    tls.check_node(f"{host}:7000")
    monkeypatch.setattr(os, "geteuid", lambda: user_id + 1)
    with pytest.raises(TlsError, match="user"):
        tls.check_node(f"{host}:7000")


@pytest.mark.parametrize("host", ["192.0.2.1", "[::]", "node.invalid"])
def test_private_secret_serves_no_other_address(host: str) -> None:
    with pytest.raises(TlsError, match="secret"):
        load_user_tls().check_node(f"{host}:7000")
