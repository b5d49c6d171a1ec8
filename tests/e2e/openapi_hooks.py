"""Steers Schemathesis's requests to existing data, and adds checks for 5xx and NDJSON responses."""

import json
import os
from typing import Any

import jsonschema_rs
import schemathesis
from schemathesis import Case, CheckContext, GenerationMode, HookContext, Response

from cluster import ADMIN_TOKEN, Api, wait_until

# Correct responses to an unsupported condition, an absent peer, and a wait for copies that do not exist.
EXPECTED_CODES = {"condition_unsupported", "dial_failed", "peer_not_connected", "not_held"}
NDJSON = "application/x-ndjson"
MAX_WAIT_MS = 60_000

node = Api(os.environ["KVDB_SERVER"], ADMIN_TOKEN)
document = node.json("GET", "/openapi.json")
wait_until(lambda: node.request("PUT", "keys/k").ok)
dot = node.get("/k").headers["kvdb-dot"]
examples = {"key": "k", "prefix": "/", "after": "a", "at": dot, "dot": dot, "seen": dot, "durability": "sync"}


@schemathesis.hook
def before_call(_context: HookContext, case: Case[Any], _kwargs: dict[str, Any]) -> None:
    valid = case.meta and case.meta.generation.mode == GenerationMode.POSITIVE
    if "to" in case.query:
        case.query["to"] = os.environ["BACKUP_DIRECTORY"]
    if isinstance(case.body, dict) and isinstance(case.body.get("address"), str):
        case.body["address"] = "/ip4/127.0.0.1/tcp/1"
    # A name would make the node wait for a peer that offers it.
    if isinstance(case.body, dict) and isinstance(case.body.get("ticket_or_name"), str):
        case.body["ticket_or_name"] = "kvdbticket1_"
    for name in ["wait", "timeout_ms"]:
        if str(case.query.get(name)).isdecimal() and int(case.query[name]) <= MAX_WAIT_MS:
            case.query[name] = 1
    if valid:
        use_existing_data(case)


def use_existing_data(case: Case[Any]) -> None:
    """Fuzzing gets an existing database. The coverage phase also gets valid parameters, so that requests succeed."""
    if "db" in case.path_parameters:
        lifecycle = case.path.endswith(("{db}", "/unsubscribe")) and case.method != "GET"
        case.path_parameters["db"] = "scratch" if lifecycle else "default"
    if case.meta and case.meta.phase.name == "fuzzing":
        return
    for name in [name for name in case.headers if name.lower().startswith(("if-", "kvdb-"))]:
        del case.headers[name]
    for parameters in [case.path_parameters, case.query]:
        parameters.update({name: examples[name] for name in parameters if name in examples})
    if isinstance(case.body, dict) and case.body.get("ops") == []:
        case.body["ops"] = [{"put": "/k", "value": "v"}]
    if isinstance(case.body, dict) and "partitions" in case.body:
        case.body = {"partitions": 2, "partition_depth": 1}
    if case.method == "GET":
        node.put("/k", b"\xff", durability="buffered")


@schemathesis.check
def no_unexpected_server_error(_context: CheckContext, response: Response, _case: Case[Any]) -> None:
    assert response.status_code < 500 or response.json()["code"] in EXPECTED_CODES, response.text


@schemathesis.check
def ndjson_conformance(_context: CheckContext, response: Response, case: Case[Any]) -> None:
    if response.headers.get("content-type") != [NDJSON]:
        return
    content = document["paths"][case.path][case.method.lower()]["responses"][str(response.status_code)]["content"]
    validator = jsonschema_rs.validator_for(content[NDJSON]["schema"] | {"components": document["components"]})
    for line in response.content.splitlines():
        assert validator.is_valid(json.loads(line)), line
