"""Tests that no form of database address leaks its password to a message or to the network."""

from __future__ import annotations

import traceback
from urllib.parse import quote, unquote

import psycopg
import pytest
from hypothesis import given
from hypothesis import strategies as st
from psycopg.conninfo import conninfo_to_dict

from gossiper_tools.tablediff import compare
from gossiper_tools.tablediff.dialects.mysql.database import parse_connection_options
from gossiper_tools.tablediff.errors import DatabaseError
from gossiper_tools.tablediff.urls import redact, strip_password, validate_url

#: The parts of a password that must never be seen. They occur in no template and in no ordinary message.
MARKERS = ("Zqxj", "7319")
PASSWORDS = st.lists(
    st.sampled_from([*MARKERS * 6, *"/#?@%[]:&=,;+ '\"\\\n\u2100\u20ac", "%zz", "%00", "%ff", "%40", "://"]),
    min_size=1,
    max_size=7,
).map("".join)
URL_TEMPLATES = [
    f"{scheme}://{rest}"
    for scheme in ("postgresql", "mysql+pymysql")
    for rest in (
        "app:{}@127.0.0.1:1/shop",
        "app:{}@127.0.0.1:1",
        ":{}@127.0.0.1:1/shop?user=me@corp",
        "127.0.0.1:1/shop?password={}",
        "127.0.0.1:1?password={}&user=app",
        "app@127.0.0.1:1/shop?%70assword={}",
    )
]
TEMPLATES = [
    *URL_TEMPLATES,
    *(f"mysql://127.0.0.1:1/shop?{name}={{}}" for name in ("passwd", "sslpassword", "ssl_key_password", "PWD")),
    "postgresql://127.0.0.1:1/shop&password={}",
    "postgresql://127.0.0.1:1/shop?sslmode=disable?password={}",
    "postgresql:/app:{}@127.0.0.1:1/shop",
    "postgresql:///app:{}@127.0.0.1:1/shop",
    "host=127.0.0.1 password='{}'",
    "jdbc:postgresql://127.0.0.1:1/shop?password={}",
    "jdbc:oracle:thin:app/{}@127.0.0.1",
    "app:{}@tcp(127.0.0.1:1)/shop",
    "app:{}@127.0.0.1/shop",
    "sqlite://app:{}@127.0.0.1/shop.db",
    "sqlite:///shop.db?password={}",
]


def _assert_hidden(text: str) -> None:
    assert not any(marker.lower() in text.lower() for marker in MARKERS)


def _parse_as_driver(url: str) -> dict[str, object]:
    return dict(conninfo_to_dict(url) if url.startswith("postgresql") else parse_connection_options(url))


@given(st.text() | st.builds("{}://{}".format, st.sampled_from(["mysql", "postgres", "sqlite"]), st.text()), st.text())
def test_any_text_is_accepted(url: str, message: str) -> None:
    assert strip_password(url)
    redact(message, url)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:'passwd' is deprecated")
@pytest.mark.parametrize("template", TEMPLATES)
@pytest.mark.usefixtures("without_system_certificates")
@given(password=PASSWORDS)
def test_password_is_neither_shown_nor_taken_for_another_part(template: str, password: str) -> None:
    url = template.format(password)
    _assert_hidden(strip_password(url))
    try:
        validate_url(url)
        options = _parse_as_driver(url)
    except (DatabaseError, ValueError, psycopg.ProgrammingError) as error:
        _assert_hidden(str(error))
        return
    _assert_hidden(str({name: value for name, value in options.items() if "pass" not in name and name != "PWD"}))
    # Only now is it certain that the driver connects to the loopback address.
    with pytest.raises(DatabaseError) as raised:
        compare(url, url, table="orders")
    _assert_hidden("".join(traceback.format_exception(raised.value)))


@pytest.mark.slow
@pytest.mark.parametrize("template", URL_TEMPLATES)
@given(password=PASSWORDS)
def test_encoded_password_reaches_the_driver(template: str, password: str) -> None:
    url = template.format(quote(password, safe=""))
    validate_url(url)
    assert _parse_as_driver(url)["password"] in (password, password.encode())


@given(st.sampled_from(URL_TEMPLATES), PASSWORDS)
def test_redact_removes_what_a_driver_misparsed(template: str, password: str) -> None:
    url = template.format(password)
    try:
        options = _parse_as_driver(url)
        message = f"cannot reach {options.get('host')!r} at {options.get('port')!r} for {options.get('dbname')!r}"
    except (psycopg.ProgrammingError, ValueError) as error:
        message = str(error)
    _assert_hidden(redact(message, url))


@pytest.mark.parametrize("password", ["a", "postgres", "password", "1", "127.0.0.1"])
def test_redact_keeps_ordinary_messages(password: str) -> None:
    url = f"postgresql://postgres:{password}@127.0.0.1:1/shop"
    message = 'server at "127.0.0.1", port 1: password authentication failed for user "postgres"; column "a" is a key'
    assert redact(message, url) == message
    assert redact(f"bad {url}", url) == "bad postgresql://postgres@127.0.0.1:1/shop"


def test_redact_removes_a_distinctive_password_anywhere() -> None:
    assert redact(f"got {unquote('Zq%2Fxj73')}", "mysql://app:Zq%2Fxj73@127.0.0.1/shop") == "got ***"


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("postgres://app:pw@127.0.0.1:5432/shop?user=me@corp", "postgres://app@127.0.0.1:5432/shop"),
        ("postgresql://127.0.0.1:5432/shop?user=me@corp", "postgresql://127.0.0.1:5432/shop"),
        ("postgresql+psycopg://app@/shop?host=/run/pg&password=x", "postgresql+psycopg://app@/shop?host=/run/pg"),
        ("postgresql://[::1]:1,127.0.0.1:2/shop?options=-c%20a%3Db", "postgresql://[::1]:1,127.0.0.1:2/shop"),
        ("postgresql://%2Frun%2Fpg/shop", "postgresql://%2Frun%2Fpg/shop"),
        ("postgresql://", "postgresql://"),
        ("mariadb://me@corp:p@ss@127.0.0.1/shop", "mariadb://me@corp@127.0.0.1/shop"),
        ("sqlite:////backups/10:30/me@corp #1.db", "sqlite:////backups/10:30/me@corp #1.db"),
    ],
)
def test_unambiguous_urls_are_accepted(url: str, name: str) -> None:
    validate_url(url)
    assert strip_password(url) == name


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("shop.db", r"^shop\.db: .*unsupported"),
        ("oracle://app:pw@127.0.0.1/shop", r"^oracle://\*\*\*: .*unsupported"),
        ("mysql://app:12/34@127.0.0.1/shop", r"^mysql://\*\*\*@127\.0\.0\.1/shop: .*percent-encode"),
        ("postgresql://app:pw/shop", "port"),
    ],
)
def test_rejection_gives_the_reason(url: str, message: str) -> None:
    with pytest.raises(DatabaseError, match=message):
        validate_url(url)
