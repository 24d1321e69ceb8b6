"""Keeps a cache in each Flask worker, and broadcasts an invalidation when one worker changes an entry.

Run these commands in this directory, in two terminals:

    pip install flask gunicorn
    gunicorn --workers 4 --threads 8 flask_cache:app

    curl -X PUT localhost:8000/prices/tea -d 3
    curl localhost:8000/prices/tea
"""

import os
import sqlite3
import time

from flask import Flask, abort, request

from gossiper import Gossiper, UserEvent

g = Gossiper("shop")
app = Flask(__name__)
app.before_request(g.start)
cache: dict[str, tuple[str, float]] = {}
g.on_event(lambda event: isinstance(event, UserEvent) and cache.pop(event.text, None))


def connect() -> sqlite3.Connection:
    connection = sqlite3.connect(os.environ.get("PRICES", "prices.db"))
    connection.execute("CREATE TABLE IF NOT EXISTS prices (name TEXT PRIMARY KEY, price TEXT)")
    return connection


@app.get("/members")
def members() -> dict[str, bool]:
    return {member.endpoint: member.alive for member in g.members()}


@app.get("/prices/<name>")
def get_price(name: str) -> dict[str, str]:
    price, expires_at = cache.get(name, ("", 0.0))
    if time.monotonic() > expires_at:
        row = connect().execute("SELECT price FROM prices WHERE name = ?", [name]).fetchone() or abort(404)
        price = row[0]
        # A disconnected worker misses invalidations, so entries also expire after a minute.
        cache[name] = price, time.monotonic() + 60
    return {"price": price, "worker": g.endpoint}


@app.put("/prices/<name>")
def set_price(name: str) -> dict[str, str]:
    price = request.get_data(as_text=True)
    with connect() as connection:
        connection.execute("INSERT OR REPLACE INTO prices VALUES (?, ?)", [name, price])
    g.broadcast("price changed", name)
    return {"price": price, "worker": g.endpoint}
