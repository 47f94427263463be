"""The entry point for `gunicorn --preload`. Creates the database and its two users on the first start."""

from importlib import import_module

from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection

application = get_wsgi_application()

if not connection.introspection.table_names():
    call_command("migrate", run_syncdb=True, verbosity=0)
    for name in ["alice", "bob"]:
        get_user_model().objects.create_user(name, password="password")
# Workers are forked: they should share the imported views, but not the database connection.
import_module("shop.urls")
connection.close()
