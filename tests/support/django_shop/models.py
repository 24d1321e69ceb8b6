"""Models with the fields that Django stores differently in each database."""

from django.db import models


class Product(models.Model):  # type: ignore[misc]
    id = models.UUIDField(primary_key=True)
    owner = models.ForeignKey("auth.User", on_delete=models.CASCADE)
    name = models.CharField(max_length=40, unique=True)
    price = models.DecimalField(max_digits=10, decimal_places=2)
    details = models.JSONField()
    created_at = models.DateTimeField()


class Review(models.Model):  # type: ignore[misc]
    product = models.ForeignKey(Product, on_delete=models.CASCADE)
    reply_to = models.ForeignKey("self", null=True, on_delete=models.CASCADE)


class Warranty(models.Model):  # type: ignore[misc]
    period = models.DurationField()
