"""A rule that is added in one place holds for every way in which a request can arrive and be decoded."""

import urllib.error
import urllib.request

import grpc
import pytest
from google.protobuf.json_format import MessageToJson

from clientctl.errors import InvalidRequest
from clientctl.requests import compare, delete_request, put_request, range_request, txn_request
from raftd.kv.requests import validation
from raftd.services import reads
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S

KEY, REFUSAL = b"forbidden", "that key is forbidden"
METHODS = {
    "RangeRequest": ("Range", "range", "execute_range"),
    "PutRequest": ("Put", "put", "execute_put"),
    "DeleteRangeRequest": ("DeleteRange", "deleterange", "execute_delete"),
    "TxnRequest": ("Txn", "txn", "execute_txn"),
}


def in_transactions(operation):
    """Those of single keys have a parser of their own; the others are left to protobuf."""
    return [
        txn_request([], [operation]),
        txn_request([], [put_request("other")], [operation]),
        txn_request([], [operation, range_request("a", "b")]),
        txn_request([], [txn_request([], [operation])]),
    ]


IS_NEW = compare(KEY, "version", "=", 0)
REQUESTS = {
    "check_range": [
        range_request(KEY),
        range_request(KEY, consistency="serializable"),
        range_request(KEY, "z"),
        txn_request([], [range_request(KEY), put_request("other")]),
        *in_transactions(range_request(KEY)),
    ],
    "check_put": [
        put_request(KEY, "plain"),
        put_request(KEY, "with an option", prev_kv=True),
        put_request(KEY, "with a negative number", lease=-1),
        *in_transactions(put_request(KEY)),
    ],
    "check_delete_range": [
        delete_request(KEY),
        delete_request(KEY, range_end="z"),
        *in_transactions(delete_request(KEY)),
    ],
    "check_compare": [
        txn_request([IS_NEW], [operation])
        for operation in (put_request("k"), range_request("k"), delete_request("a", range_end="b"))
    ],
}


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("rule", REQUESTS)
def test_a_new_rule_reaches_every_request(cluster, monkeypatch, rule):
    def refuse(operation, limits=None):
        if operation.key == KEY:
            raise Status(errors.INVALID_ARGUMENT, REFUSAL)

    monkeypatch.setattr(validation, rule, refuse)
    if hasattr(reads, rule):
        monkeypatch.setattr(reads, rule, refuse)
    client, opener = (
        cluster.client(timeout=BOUND_S),
        urllib.request.build_opener(urllib.request.ProxyHandler({})),
    )
    with grpc.insecure_channel(cluster.endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
        for request in REQUESTS[rule]:
            method, path, by_session = METHODS[type(request).__name__]
            with pytest.raises(InvalidRequest, match=REFUSAL):
                getattr(client, by_session)(request)
            with pytest.raises(grpc.RpcError, match=REFUSAL):
                channel.unary_unary(f"/etcdserverpb.KV/{method}")(request.SerializeToString(), BOUND_S)
            with pytest.raises(urllib.error.HTTPError) as refused:
                opener.open(
                    f"http://{cluster.endpoint}/v3/kv/{path}", MessageToJson(request).encode(), BOUND_S
                )
            with refused.value as reply:
                assert REFUSAL in reply.read().decode()
