"""The settings for an unmodified ihatemoney."""

import os

from ihatemoney.run import create_app


class Settings:
    SECRET_KEY = "used-only-by-the-tests"
    SESSION_COOKIE_SECURE = False
    SQLALCHEMY_DATABASE_URI = f"sqlite:///{os.environ['SHOP_DIR']}/shop.db"


application = create_app(Settings)
