"""An ordinary Django REST Framework API on PostgreSQL, without any idempotency handling. Run it with gunicorn.

POST /transfers                  creates a transfer; `reference` is optional and not unique
GET  /transfers?reference=TEXT   lists the caller's transfers from the table
GET  /search?reference=TEXT      lists those that a background job has indexed, which a crash can prevent
"""

import os
import threading

import django
from django.conf import settings

settings.configure(
    SECRET_KEY="used-only-by-the-tests-and-therefore-not-secret",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": "127.0.0.1",
            "PORT": os.environ["BANK_DATABASE_PORT"],
            "NAME": "app",
            "USER": "app",
            "OPTIONS": {"options": "-c lock_timeout=200ms"},
        }
    },
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken"],
    REST_FRAMEWORK={
        "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.TokenAuthentication"],
        "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
        "DEFAULT_PAGINATION_CLASS": "rest_framework.pagination.PageNumberPagination",
        "PAGE_SIZE": 25,
    },
)
django.setup()

from django.contrib.auth.models import User
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.urls import path
from rest_framework import generics, serializers
from rest_framework.authtoken.models import Token

INDEX_DELAY_SECONDS = 5


class Transfer(models.Model):
    owner = models.ForeignKey(User, models.CASCADE)
    to = models.TextField()
    amount = models.DecimalField(max_digits=10, decimal_places=2)
    reference = models.TextField(blank=True)
    indexed = models.BooleanField(default=False)

    class Meta:
        app_label = "bank"
        ordering = ["id"]


class TransferSerializer(serializers.ModelSerializer):
    class Meta:
        model = Transfer
        fields = ["id", "to", "amount", "reference"]


def index(transfer_id):
    try:
        Transfer.objects.filter(id=transfer_id).update(indexed=True)
    except django.db.OperationalError:
        pass  # The index has lost this write.
    connection.close()


class Transfers(generics.ListCreateAPIView):
    serializer_class = TransferSerializer

    def get_queryset(self):
        return Transfer.objects.filter(owner=self.request.user, reference=self.request.query_params["reference"])

    def perform_create(self, serializer):
        threading.Timer(INDEX_DELAY_SECONDS, index, [serializer.save(owner=self.request.user).id]).start()


class Search(Transfers):
    def get_queryset(self):
        return super().get_queryset().filter(indexed=True)


urlpatterns = [path("transfers", Transfers.as_view()), path("search", Search.as_view())]
application = get_wsgi_application()

if not connection.introspection.table_names():
    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Transfer)
    for name in ["alice", "bob"]:
        Token.objects.create(user=User.objects.create(username=name), key=name)
connection.close()
