"""Operations on the application's databases. They use only Django's ORM."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit
from uuid import UUID

import django
import pymysql
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

_CONTRIB_APPS: Final = ("admin", "auth", "contenttypes", "flatpages", "redirects", "sessions", "sites")
_NOON: Final = datetime(2024, 2, 29, 12, tzinfo=UTC)


def _format_settings(url: str) -> dict[str, Any]:
    parts = urlsplit(url)
    name, options = parts.path.removeprefix("/"), dict(parse_qsl(parts.query))
    engine = "sqlite3" if parts.scheme == "sqlite" else parts.scheme
    return {"ENGINE": f"django.db.backends.{engine}", "NAME": name, "USER": parts.username, "OPTIONS": options}


def migrate(urls: list[str]) -> None:
    """Configure Django with one database per URL, and create the schema in each. The URLs serve as aliases."""
    pymysql.install_as_MySQLdb()
    settings.configure(
        DATABASES={"default": {}, **{url: _format_settings(url) for url in urls}},
        INSTALLED_APPS=[*(f"django.contrib.{name}" for name in _CONTRIB_APPS), "django_shop"],
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        SECRET_KEY="test",
        TIME_ZONE="UTC",
    )
    django.setup()
    for url in urls:
        # This application has no migrations, and its tables refer to those of the others.
        for run_syncdb in (False, True):
            call_command("migrate", database=url, run_syncdb=run_syncdb, skip_checks=True, verbosity=0)


def populate(url: str, numbers: range, edition: int) -> None:
    """Replace all data with one set of related objects per number. Their values depend on `edition`."""
    call_command("flush", database=url, interactive=False, verbosity=0)

    def create(model: str, **fields: Any) -> Any:
        return apps.get_model(model).objects.using(url).create(**fields)

    group = create("auth.Group", name=f"staff {edition}")
    group.permissions.set(apps.get_model("auth.Permission").objects.using(url).order_by("id")[edition : edition + 3])
    for number in numbers:
        moment = _NOON + timedelta(days=edition, milliseconds=500 * number)
        user = create("auth.User", username=f"zoë{number}", is_staff=number % 2 == edition % 2, date_joined=moment)
        user.groups.add(group)
        create("admin.LogEntry", user=user, action_time=moment, action_flag=1, object_repr=f"😀 {edition}")
        create("sessions.Session", session_key=f"key{number}", session_data="x" * 2000, expire_date=moment)
        product = create(
            "django_shop.Product",
            id=UUID(f"123e4567-e89b-42d3-a456-4266141740{number:02x}"),
            owner=user,
            name=f"product {number}",
            price=Decimal("1249.90") * number + edition,
            details={"sizes": [number, 1.5], "new": edition == 1, "label": "é😀", "note": None},
            created_at=moment,
        )
        create("django_shop.Warranty", period=timedelta(days=number, microseconds=edition))
        if edition == 1:
            create("django_shop.Review", product=product, reply_to=create("django_shop.Review", product=product))


def read_objects(url: str) -> dict[str, list[dict[str, Any]]]:
    """Return the fields of all objects, by table name."""
    return {
        model._meta.db_table: sorted(model.objects.using(url).values(), key=lambda row: str(row[model._meta.pk.name]))
        for model in apps.get_models(include_auto_created=True)
    }


def count_matches(url: str, product: dict[str, Any]) -> int:
    """Return the number of replies to reviews of `product`, which the database must find by all of its fields."""
    fields = {**product, "details__sizes__0": product["details"]["sizes"][0]}
    del fields["details"]  # Some databases compare whole documents as text.
    conditions = {f"reply_to__product__{name}": value for name, value in fields.items()}
    return int(apps.get_model("django_shop.Review").objects.using(url).filter(**conditions).count())


def create_user(url: str) -> int:
    """Create a user, and return the ID that the database generated."""
    return int(apps.get_model("auth.User").objects.using(url).create(username="new").id)
