"""Tests the promises that SECURITY.md makes about ``tablediff compare``, ``repair`` and ``watch``."""

from __future__ import annotations

import os
import socket
import ssl
import stat
import struct
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from sql_servers import NewDatabase, SqlServer, find_program, run_sql

from gossiper_tools.tablediff.cli.main import main
from gossiper_tools.tablediff.dialects import open_database
from gossiper_tools.tablediff.errors import DatabaseError
from peerkit.tls.ca import create_ca, issue_certificate

KINDS = ["postgresql", "mariadb", "sqlite"]
TABLE = "create table t (id integer primary key, name text)"
#: Sets the clipboard and clears the screen. Click strips only colors, and only if the output is not a terminal.
ESCAPES = "\x1b]52;c;aGk=\x07\x9b2J"
#: Capability flags of the MySQL protocol.
LOCAL_FILES, PROTOCOL_41, SSL, SECURE_CONNECTION = 0x80, 0x200, 0x800, 0x8000


def capture_login(url: str, converse: Callable[[socket.socket], bytes]) -> bytes:
    """Connect to a fake server on the ``{port}`` of `url`, and return the login packet that it received, if any."""

    def serve() -> bytes:
        with listener.accept()[0] as connection, suppress(OSError):
            connection.settimeout(30)
            return converse(connection)
        return b""

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(30)
        login = pool.submit(serve)
        with pytest.raises(DatabaseError):
            open_database(url.format(port=listener.getsockname()[1]))
        return login.result()


def greet_as_mysql(connection: socket.socket, certificate: Path | None) -> bytes:
    """Offer TLS if there is a `certificate`, and return the client's login packet."""
    flags = PROTOCOL_41 | SECURE_CONNECTION | (SSL if certificate else 0)
    greeting = b"\x0a8.0.0\0" + bytes(4) + b"saltsalt\0" + struct.pack("<HBHHB", flags, 45, 0, 0, 21) + bytes(10)
    greeting += b"saltsaltsalt\0"
    connection.sendall(struct.pack("<I", len(greeting)) + greeting)
    packet = connection.recv(36, socket.MSG_WAITALL)  # A request for TLS is the same as the start of a login.
    if certificate is None or not int.from_bytes(packet[4:8], "little") & SSL:
        return packet + connection.recv(1_000)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate / "tls.crt", certificate / "tls.key")
    with context.wrap_socket(connection, server_side=True) as secured:
        return secured.recv(1_000)


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize(
    ("parameters", "trusted_servers"),
    [
        ("ssl_ca={ca}", {"genuine"}),
        ("ssl_ca={ca}&ssl_disabled=false", {"genuine"}),
        ("ssl_ca={ca}&ssl_verify_identity=false", {"genuine", "other host"}),
        ("ssl_ca={ca}&ssl_verify_cert=false", {"genuine", "other host", "other CA"}),
        ("ssl_verify_identity=true", {"genuine"}),
    ],
)
def test_mysql_login_is_sent_only_to_a_verified_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, parameters: str, trusted_servers: set[str]
) -> None:
    servers: dict[str, Path | None] = {"no TLS": None}
    for authority in "ca", "foreign":
        create_ca(tmp_path / authority, "db")
    for name, authority, host in (
        ("genuine", "ca", "127.0.0.1"),
        ("other host", "ca", "127.0.0.9"),
        ("other CA", "foreign", "127.0.0.1"),
    ):
        issue_certificate(tmp_path / authority, tmp_path / name, "node", hosts=[host])
        servers[name] = tmp_path / name
    ca_file = tmp_path / "ca" / "ca.crt"
    if "ssl_ca" not in parameters:
        monkeypatch.setenv("SSL_CERT_FILE", str(ca_file))  # This replaces the system's trust store.
    url = "mysql://clerk:pw@127.0.0.1:{port}/shop?" + parameters.format(ca=ca_file)
    assert trusted_servers == {
        name
        for name, certificate in servers.items()
        if b"clerk" in capture_login(url, lambda connection: greet_as_mysql(connection, certificate))  # noqa: B023
    }


@pytest.mark.parametrize(
    "parameters",
    ["ssl_verify_cert=ture", "ssl_disabled=1&ssl_ca=ca.crt", "ssl_verify_cert=0&ssl_verify_identity=1", "ssl_ca="],
)
def test_unclear_mysql_tls_parameters_are_rejected(parameters: str) -> None:
    with pytest.raises(DatabaseError, match="ssl_"):
        open_database(f"mysql://clerk@127.0.0.1:1/shop?{parameters}")


def test_mysql_password_can_come_from_a_file(mariadb: SqlServer, tmp_path: Path) -> None:
    url = mariadb.new_database("create user from_file@localhost identified by 'Zqxj'")
    run_sql(url, "grant select on * to from_file@localhost")
    (tmp_path / "my.cnf").write_text("[client]\npassword = Zqxj\n")
    open_database(f"{url.replace('root@', 'from_file@')}&read_default_file={tmp_path}/my.cnf").close()


def test_mysql_server_cannot_request_local_files() -> None:
    url = "mysql://clerk@127.0.0.1:{port}/shop?local_infile=0"  # PyMySQL takes any text for true.
    login = capture_login(url, lambda connection: greet_as_mysql(connection, None))
    assert b"clerk" in login
    assert not int.from_bytes(login[4:8], "little") & LOCAL_FILES


def test_postgresql_login_is_not_sent_without_the_required_tls() -> None:
    def decline_tls(connection: socket.socket) -> bytes:
        connection.recv(8)
        connection.sendall(b"N")
        return connection.recv(1_000)

    url = "postgresql://clerk@127.0.0.1:{port}/shop?gssencmode=disable&sslmode="
    assert b"clerk" in capture_login(url + "prefer", decline_tls)
    assert b"clerk" not in capture_login(url + "verify-full", decline_tls)


@pytest.mark.parametrize("kind", KINDS)
def test_comparison_cannot_write_even_as_an_administrator(new_database: NewDatabase, kind: str) -> None:
    url = new_database(kind, TABLE, "insert into t values (1, 'a')")
    with open_database(url) as database, pytest.raises(DatabaseError, match=r"(?i)read.?only"):
        database.execute(f"delete from {database.describe(database.resolve('t')).sql_name}")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("route", ["apply", "script"])
def test_hostile_names_and_values_are_copied_verbatim(
    request: pytest.FixtureRequest, new_database: NewDatabase, tmp_path: Path, kind: str, route: str
) -> None:
    """The script is run by the database's own client, which has commands that start a shell."""
    text = "'\"`\\'%s?$1);drop table victim;--\n\\! touch x\n.shell touch x\n\\"
    quote = "`" if kind == "mariadb" else '"'
    name = quote + text.replace(quote, 2 * quote) + quote
    schema = (f"create table {name} (id varchar(99) primary key, {name} text)", "create table victim (n int)")
    literal = "'" + text.replace("'", "''").replace("\\", "\\\\" if kind == "mariadb" else "\\") + "'"
    a = new_database(kind, *schema, f"insert into {name} values ({literal}, {literal}), ('changed', {literal})")
    b = new_database(kind, *schema, f"insert into {name} values ('changed', ''), ({literal[:-1]}extra', '')")
    command, script = ["repair", a, b, "--source", "A", "--lag", "0"], tmp_path / "repair.sql"
    if route == "apply":
        assert main([*command, "--apply"]) == 0
    else:
        assert main([*command, "--sql", str(script)]) == 3
        if kind == "mariadb":
            server: SqlServer = request.getfixturevalue(kind)
            client = ["mysql", "--no-defaults", "-uroot", f"--socket={server.socket}"]
        else:
            client = ["psql", "-X", b] if kind == "postgresql" else ["sqlite3", b.removeprefix("sqlite:///")]
        client[0] = find_program(client[0])
        subprocess.run(client, input=script.read_bytes(), cwd=tmp_path, check=True, timeout=60)
    assert set(run_sql(b, f"select * from {name}")) == {(text, text), ("changed", text)}
    assert run_sql(b, "select * from victim") == []
    assert not (tmp_path / "x").exists()


@pytest.mark.parametrize(
    "template",
    [
        "compare {a} {b}",
        "compare {a} {b} --output=json",
        "compare {a} {b} --output=csv",
        "compare {a} {b} --key={escapes}x",
        "compare {a} {b} --schema={escapes}",
        "repair {a} {b} --source=A",
        "repair {a} {b} --source=A --sql=-",
        "repair {a} {b} --source=A --apply",
        "watch {a} {b} --table=t{escapes}",
        "watch {a} {b} --table=missing{escapes}",
    ],
)
def test_database_content_cannot_control_the_terminal(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, template: str
) -> None:
    escapes = ESCAPES.replace("=", "")
    schema = f'create table "t{escapes}" (id text primary key, "c{escapes}" text)'
    a, b = (
        new_database("sqlite", schema, f"insert into \"t{escapes}\" values ('{escapes}', '{escapes}{side}')")
        for side in "ab"
    )
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setattr("click.style", lambda text, **_: text)
    main([*(word.format(a=a, b=b, escapes=escapes) for word in template.split()), "--lag=0"])
    output = "".join(capsys.readouterr())
    assert "]52" in output
    assert output.replace("\r\n", "").replace("\n", "").isprintable()


def test_redirected_csv_keeps_values_exact(new_database: NewDatabase, capsys: pytest.CaptureFixture[str]) -> None:
    a, b = new_database("sqlite", TABLE, f"insert into t values (1, '{ESCAPES}')"), new_database("sqlite", TABLE)
    assert main(["compare", a, b, "--lag=0", "--output=csv"]) == 3
    assert ESCAPES in capsys.readouterr().out


@pytest.mark.parametrize("command", ["compare", "repair --source=A", "watch"])
@pytest.mark.parametrize("output", ["text", "json"])
def test_url_mistaken_for_a_table_is_reported_without_its_password(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str], command: str, output: str
) -> None:
    url = new_database("sqlite", TABLE)
    assert main([*command.split(), url, url, "--table", "postgresql://app:Zqxj@db/shop", "--output", output]) == 1
    printed = "".join(capsys.readouterr())
    assert "app@db" in printed
    assert "Zqxj" not in printed


def test_sql_script_is_readable_only_by_its_owner(new_database: NewDatabase, tmp_path: Path) -> None:
    a, b = new_database("sqlite", TABLE, "insert into t values (1, 'a')"), new_database("sqlite", TABLE)
    umask = os.umask(0)
    try:
        assert main(["repair", a, b, "--source=A", "--lag=0", f"--sql={tmp_path}/repair.sql"]) == 3
    finally:
        os.umask(umask)
    assert stat.S_IMODE((tmp_path / "repair.sql").stat().st_mode) == 0o600
