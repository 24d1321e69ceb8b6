"""Runs a periodic job in one Django worker, and invalidates a cache entry in all of them.

Start the server in this directory, so that it finds gunicorn.conf.py. Then change a price, and read it:

gunicorn --workers 4 --max-requests 1000 --max-requests-jitter 100 django_site
curl -X PUT -d 3 http://127.0.0.1:8000/prices/tea
curl http://127.0.0.1:8000/prices/tea
"""

import os

import shop_database as database
from django.conf import settings
from django.core.cache import cache  # By default, each process has its own cache.
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin

from gossiper import Gossiper, UserEvent

g = Gossiper("shop")
g.run_periodically("report", lambda run: database.write_report(g, run), interval_seconds=database.REPORT_SECONDS)
g.on_event(lambda event: isinstance(event, UserEvent) and cache.delete(event.text))


class StartMember(MiddlewareMixin):  # type: ignore[misc]
    def process_request(self, _: HttpRequest) -> None:
        g.start()


def price(request: HttpRequest, name: str) -> JsonResponse:
    if request.method == "PUT":
        database.write_price(name, request.body.decode())
        g.broadcast("price changed", name)
        return JsonResponse({})
    return JsonResponse({"price": cache.get_or_set(name, lambda: database.read_price(name), 60), "worker": os.getpid()})


urlpatterns = [path("prices/<name>", price)]
settings.configure(
    ROOT_URLCONF=__name__, MIDDLEWARE=[f"{__name__}.StartMember"], ALLOWED_HOSTS=["127.0.0.1", "localhost"]
)
application = get_wsgi_application()
