"""The web application. Each order queries the database and queues a job."""

import os

from django.core.wsgi import get_wsgi_application
from django.db import Error, connection
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path
from gunicorn.arbiter import Arbiter

from . import cache, describe
from .celery import ship


def view(request: HttpRequest, order: str = "") -> HttpResponse:
    try:
        with connection.cursor() as cursor:
            cursor.execute("SELECT session_user")
            [role] = cursor.fetchone()
    except Error as error:
        return HttpResponse(f"database error: {error}", status=500)
    if order:
        ship.delay(order, float(request.GET["seconds"]))
    return JsonResponse({**describe(), "role": role, "order": order})


urlpatterns = [path("healthz", view), path("orders/<order>", view)]
application = get_wsgi_application()
# Celery imports this module too. The exit code also ends gunicorn's master.
if "SERVER_SOFTWARE" in os.environ:
    cache.watch("web", lambda: os._exit(Arbiter.APP_LOAD_ERROR))
