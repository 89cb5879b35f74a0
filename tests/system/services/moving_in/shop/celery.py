"""The worker. A job that is killed is not delivered again, so the check sees it as lost."""

import json
import os
import signal
import time

from celery import Celery, signals
from django.core.mail import send_mail
from django.db import Error, connection

from . import cache, describe

app = Celery("shop")


@signals.worker_ready.connect
def watch_cache(**_: object) -> None:
    # Celery then exits with 0.
    cache.watch("worker", lambda: os.kill(os.getpid(), signal.SIGTERM))


@app.task(autoretry_for=[Error], max_retries=None, default_retry_delay=1)
def ship(order: str, seconds: float) -> None:
    send_mail(f"Shipping {order}", "", "shop@example.com", ["ada@example.com"])
    time.sleep(seconds)
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO shipped VALUES (%s, %s, session_user)", [order, json.dumps(describe())])
