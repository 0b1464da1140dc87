"""Django's settings USER and PASSWORD complete the URL, so that the password can stay out of error reports."""

import pytest
from django.core.exceptions import ImproperlyConfigured
from raftplug_sqlite.django.base import DatabaseClient


def url_for(url, **settings):
    settings = {"NAME": "shop", "HOST": "", "PORT": "", "USER": "", "PASSWORD": "", "OPTIONS": {"url": url}} | settings
    return DatabaseClient.settings_to_cmd_args_env(settings, [])[1]["RAFTPLUG_REDIS"]


@pytest.mark.parametrize(
    ("url", "completed"),
    [
        (None, "redis://app:p%40ss@[::1]:6379"),
        ("rediss://host/1?ssl_ca_certs=a@b", "rediss://app:p%40ss@host/1?ssl_ca_certs=a@b"),
        ("redis://own@host", "redis://own:p%40ss@host"),
        ("redis://:own@host", "redis://app:own@host"),
        (["redis://a", "unix:///b"], "redis://app:p%40ss@a unix://app:p%40ss@/b"),
    ],
)
def test_user_and_password_are_merged_into_the_url(url, completed):
    assert url_for(url, USER="app", PASSWORD="p@ss", HOST="::1") == completed


def test_password_is_refused_if_the_url_cannot_use_it():
    assert url_for("tcp://host") == "tcp://host"
    with pytest.raises(ImproperlyConfigured, match="only to a Redis"):
        url_for("tcp://host", PASSWORD="secret")
