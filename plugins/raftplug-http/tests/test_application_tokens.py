"""`auth/authenticate` accepts exactly the passwords that the program passed, in whatever form it passed them."""

import asyncio
import json

import pytest
from raftplug_http import application

from raftplug.testing import ThreeNodes


@pytest.fixture(scope="module")
def node():
    with ThreeNodes("kv") as three:
        three.client.read({"op": "status"})
        yield three.nodes["n1"]


async def is_accepted(app, password):
    sent = []

    async def receive():
        return {"type": "http.request", "body": json.dumps({"name": "root", "password": password}).encode()}

    async def send(message):
        sent.append(message)

    path = "/v3/auth/authenticate"
    scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", "headers": []}
    await app({**scope, "raw_path": path.encode()}, receive, send)
    return sent[0]["status"] == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    "tokens", [lambda: "secret", lambda: "other,secret\n", lambda: iter(["secret"]), lambda: ["secret"]]
)
def test_authenticate_accepts_only_a_whole_token_given_as_a_string_list_or_iterator(tokens, node):
    async def attempts():
        app = application(node, "default", tokens())
        return [await is_accepted(app, password) for password in ("secret", "sec", "", "secret")]

    assert asyncio.run(attempts()) == [True, False, False, True]


@pytest.mark.slow
def test_an_empty_string_of_tokens_does_not_accept_the_empty_password(node):
    async def attempt():
        return await is_accepted(application(node, "default", ""), "")

    assert not asyncio.run(attempt())
