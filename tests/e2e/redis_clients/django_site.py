"""A Django site with its own users, and with sessions at REDIS_URL."""

import logging
import os

import django
from django.conf import settings
from django.contrib import auth
from django.core.cache import cache
from django.core.management import call_command
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path
from redis.backoff import ConstantBackoff
from redis.exceptions import TryAgainError
from redis.retry import Retry

SESSION_ENGINE = "django.contrib.sessions.backends.cache"
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": os.environ["REDIS_URL"],
        "OPTIONS": {"retry": Retry(ConstantBackoff(0.2), 25), "retry_on_error": [TryAgainError]},
    }
}


def log_in(request: HttpRequest, name: str) -> HttpResponse:
    auth.login(request, auth.get_user_model().objects.get_or_create(username=name)[0])
    return HttpResponse()


def refresh(request: HttpRequest) -> HttpResponse:
    name = request.user.get_username()
    cache.touch(f"django.contrib.sessions.cache{request.session.session_key}", settings.SESSION_COOKIE_AGE)
    return HttpResponse(name)


def log_out(request: HttpRequest) -> HttpResponse:
    auth.logout(request)
    return HttpResponse()


urlpatterns = [path("login/<name>", log_in), path("refresh", refresh), path("logout", log_out)]

if __name__ == "__main__":
    settings.configure(
        SESSION_ENGINE=SESSION_ENGINE,
        CACHES=CACHES,
        SECRET_KEY=os.environ["SESSION_SECRET"],
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["USERS"]}},
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
        ],
        LOGGING_CONFIG=None,
    )
    logging.basicConfig()
    django.setup()
    call_command("migrate", verbosity=0)
    # Other instances of the site must know this user by the same id.
    auth.get_user_model().objects.create(username="ada")
    run("127.0.0.1", int(os.environ["PORT"]), get_wsgi_application(), threading=True)
