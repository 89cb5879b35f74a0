"""Django's settings, from the environment."""

import os

import dj_database_url

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = os.environ["ALLOWED_HOSTS"].split(",")
DATABASES = {"default": dj_database_url.config(conn_max_age=None, conn_health_checks=True)}
INSTALLED_APPS = ["django.contrib.sessions"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware", "django.middleware.csrf.CsrfViewMiddleware"]
ROOT_URLCONF = "shop.wsgi"
LOGGING = {"version": 1, "disable_existing_loggers": False, "root": {"handlers": ["stderr"]}}
LOGGING["handlers"] = {"stderr": {"class": "logging.StreamHandler"}}
