"""The settings, one product and one customer for an unmodified django-oscar. Guests may order."""

import os

import django
import oscar
import oscar.defaults
from django.apps import apps
from django.conf import settings
from django.contrib.auth import get_user_model
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application

DIR = os.environ["SHOP_DIR"]
DEFAULTS = {name: value for name, value in vars(oscar.defaults).items() if name.isupper()}
CONTEXT_PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
    "oscar.apps.search.context_processors.search_form",
    "oscar.apps.checkout.context_processors.checkout",
    "oscar.core.context_processors.metadata",
]

settings.configure(
    **DEFAULTS | {"OSCAR_ALLOW_ANON_CHECKOUT": True},
    ALLOWED_HOSTS=["*"],
    AUTHENTICATION_BACKENDS=["oscar.apps.customer.auth_backends.EmailBackend"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{DIR}/shop.db"}},
    EMAIL_BACKEND="django.core.mail.backends.dummy.EmailBackend",
    HAYSTACK_CONNECTIONS={"default": {"ENGINE": "haystack.backends.simple_backend.SimpleEngine"}},
    INSTALLED_APPS=[*oscar.INSTALLED_APPS, "sorl.thumbnail"],
    MEDIA_ROOT=DIR,
    MEDIA_URL="/media/",
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
        "oscar.apps.basket.middleware.BasketMiddleware",
    ],
    ROOT_URLCONF=__name__,
    SECRET_KEY="used-only-by-the-tests",
    SITE_ID=1,
    STATIC_URL="/static/",
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": CONTEXT_PROCESSORS},
        }
    ],
    LANGUAGES=[("en", "English")],
)
django.setup()
urlpatterns = apps.get_app_config("oscar").urls[0]

# Creating the tables from the models is much faster than running every migration.
settings.MIGRATION_MODULES = {app.label: None for app in apps.get_app_configs()}
call_command("migrate", run_syncdb=True, verbosity=0)

# This module needs the models, so it cannot be imported earlier.
from oscar.test import factories

factories.create_product(title="Book", price=12, num_in_stock=1000)
factories.CountryFactory(iso_3166_1_a2="DE", printable_name="Germany", is_shipping_country=True)
get_user_model().objects.create_user("alice", "alice@example.com", "password")

application = StaticFilesHandler(get_wsgi_application())
