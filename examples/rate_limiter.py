"""Allows each user one request per minute, whichever Flask worker receives it. The owner of the user's name decides.

Run these commands in this directory, in two terminals:

    pip install flask gunicorn
    gunicorn --workers 4 rate_limiter:app

    curl localhost:8000/reports/ada
"""

import time

from flask import Flask

from gossiper import Gossiper

g = Gossiper("shop")
app = Flask(__name__)
app.before_request(g.start)
allowed_at: dict[str, float] = {}


@g.handler("admit")
async def admit(user: str) -> bool:  # Async handlers share one thread, so this needs no lock.
    if time.monotonic() < allowed_at.get(user, 0):
        return False
    allowed_at[user] = time.monotonic() + 60
    return True


@app.get("/reports/<user>")
def get_report(user: str) -> tuple[dict[str, str], int]:
    return {"worker": g.endpoint}, 200 if g.call_owner(user, "admit", user) else 429
