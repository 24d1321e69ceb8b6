"""The format of the event stream of the status page.

Each batch of events ends with a *tick*, and a batch is sent at least once per second. A tick has the sender's time,
from which the page computes ages, and the reason why the data is not current, if it is not. A page that receives no
tick for some seconds marks its data as out of date, because a hung server or a cut network closes no connection.
"""

import json
import time
from typing import Final
from wsgiref.types import StartResponse

from peerkit.http import SECURITY_HEADERS

#: The longest interval between two ticks. A disconnected client, too, is detected only when a write to it fails.
TICK_SECONDS: Final = 1.0


def start_stream(start_response: StartResponse) -> None:
    """Start a response of server-sent events. Without the second header, nginx would hold them back in its buffer."""
    start_response("200 OK", [("Content-Type", "text/event-stream"), ("X-Accel-Buffering", "no"), *SECURITY_HEADERS])


def encode_event(name: str, json_text: str) -> bytes:
    """Return a server-sent event."""
    return f"event: {name}\ndata: {json_text}\n\n".encode()


def encode_tick(problem: str) -> bytes:
    """Return a tick. ``problem`` is a sentence that states why the data is not current, or an empty string."""
    return encode_event("tick", json.dumps({"time": time.time(), "problem": problem}))
