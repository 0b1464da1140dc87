"""`celery report` and `celery inspect conf` show the servers of a raftplug broker or backend, but no password."""

import pytest
import raftplug_queue.celery  # noqa: F401
from celery import Celery

URLS = [
    "redis://app:s3cret@host/1",
    "redis://host/1?password=s3cret",
    "redis://:s3cret;s3cret@host/1",
    "redis://:s3cret?s3cret@host/1",
    "redis://host;raftplug+redis://:s3cret@other?ssl_password=s3cret",
    "redis+sentinel://host/main?sentinel_password=s3cret",
    "sentinel://:s3cret@host",
]
SETTINGS = {
    "broker": lambda url: {"broker_url": f"raftplug+{url}"},
    "brokers": lambda url: {"broker_write_url": [f"raftplug+{url}"]},
    "backend": lambda url: {"result_backend": f"raftplug+{url}"},
    "old name": lambda url: {"CELERY_RESULT_BACKEND": f"raftplug+{url}"},
    "broker option": lambda url: {"broker_transport_options": {"url": [url, url]}},
    "backend option": lambda url: {"result_backend_transport_options": {"url": url}},
}


@pytest.mark.parametrize("setting", SETTINGS)
def test_report_hides_the_passwords_in_urls(setting):
    for url in URLS:
        app = Celery(set_as_current=False)
        app.config_from_object(SETTINGS[setting](url))
        report = app.bugreport()
        assert "s3cret" not in f"{report} {app.conf.table(with_defaults=True)}", url
        assert "host" in report or "?s3cret" in url


def test_report_keeps_other_settings_and_what_celery_hides():
    app = Celery(broker="amqp://app:s3cret@rabbit", backend="raftplug://", set_as_current=False)
    app.conf.update(shop_api_url="raftplug+redis://private", broker_transport_options={"group": "mail"})
    report = app.bugreport()
    assert "app:********@rabbit" in report and "results:raftplug://" in report and "'mail'" in report
    assert "private" not in report
