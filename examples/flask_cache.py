"""Keeps a cache in each worker, and invalidates an entry in all of them when one worker changes it.

Run `gunicorn --workers 4 --threads 8 flask_cache:app` in this directory, so that gunicorn finds gunicorn.conf.py.
"""

import os
import sqlite3
import threading
import time

from flask import Flask, abort, request

from gossiper import GossipConfig, Gossiper, UserEvent

# Each worker binds the next free port in this range. The whole range is used as seeds, so the workers find each other.
PORTS = "127.0.0.1:7200-7219"
gossiper = Gossiper(GossipConfig.from_env(cluster_name="shop", listen=PORTS, seeds=(PORTS,)))
app = Flask(__name__)
cache: dict[str, tuple[str, float]] = {}


def join() -> None:
    """Join the other workers. Call this once in each worker, after the last fork."""
    gossiper.start()
    threading.Thread(target=invalidate_changed_prices, daemon=True).start()


def invalidate_changed_prices() -> None:
    for event in gossiper.events():
        if isinstance(event, UserEvent) and event.name == "price changed":
            cache.pop(event.payload.decode(), None)


def connect() -> sqlite3.Connection:
    connection = sqlite3.connect(os.environ.get("PRICES", "prices.db"))
    connection.execute("CREATE TABLE IF NOT EXISTS prices (name TEXT PRIMARY KEY, price TEXT)")
    return connection


@app.get("/members")
def members() -> dict[str, bool]:
    return {member.endpoint: member.alive for member in gossiper.members()}


@app.get("/prices/<name>")
def get_price(name: str) -> dict[str, str]:
    price, expires_at = cache.get(name, ("", 0.0))
    if time.monotonic() > expires_at:
        row = connect().execute("SELECT price FROM prices WHERE name = ?", [name]).fetchone() or abort(404)
        price = row[0]
        # A disconnected worker misses invalidations, so entries also expire after a minute.
        cache[name] = price, time.monotonic() + 60
    return {"price": price, "worker": gossiper.endpoint}


@app.put("/prices/<name>")
def set_price(name: str) -> dict[str, str]:
    price = request.get_data(as_text=True)
    with connect() as connection:
        connection.execute("INSERT OR REPLACE INTO prices VALUES (?, ?)", [name, price])
    gossiper.broadcast("price changed", name.encode())
    return {"price": price, "worker": gossiper.endpoint}
