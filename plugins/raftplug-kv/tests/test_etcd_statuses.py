"""Tests that an etcd call gets the status code of a rejection only if it has changed nothing."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from raftplug_kv.etcd import status_of
from raftplug_kv.etcd.backend import Backend

from raftplug import Settings, was_executed
from raftplug.errors import InvalidArgument, QuotaExceeded, TooLarge, Unavailable
from raftplug.outcomes import set_executed


@pytest.mark.parametrize(("kind", "code"), [(InvalidArgument, 3), (QuotaExceeded, 8), (TooLarge, 3), (Unavailable, 14)])
def test_error_with_an_unknown_outcome_maps_to_grpc_unavailable_whatever_its_class(kind, code):
    refused = status_of(kind("a"))
    unknown = status_of(set_executed(kind("a"), None))
    assert refused[1] == code
    assert unknown[1] == 14
    assert unknown != refused


def test_was_executed_is_none_if_building_the_etcd_response_header_fails():
    error = Unavailable("the node stops")
    assert was_executed(error) is False
    node = Mock(settings=Settings(), status=Mock(side_effect=error), read_async=AsyncMock())

    async def respond():
        await Backend(node, "kv", form=Mock(), budget=Mock()).response(revision=2)

    with pytest.raises(Unavailable) as raised:
        asyncio.run(respond())
    assert was_executed(raised.value) is None
