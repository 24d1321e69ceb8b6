"""Shares durable feature flags between Flask workers, without a database.

Run these commands in this directory, in two terminals:

    pip install flask gunicorn
    gunicorn --workers 4 feature_flags:app

    curl -X PATCH localhost:8000/flags --json '{"dark mode": true}'
    curl localhost:8000/flags
"""

from flask import Flask, request

from antientropy import SharedMap
from gossiper import Gossiper

g = Gossiper("shop")
flags = SharedMap(g, "flags", path="data")
app = Flask(__name__)
app.before_request(g.start)


@app.route("/flags", methods=["GET", "PATCH"])
def handle_flags() -> dict[str, object]:
    if request.method == "PATCH":
        flags.update(request.get_json())
    return flags.copy()
