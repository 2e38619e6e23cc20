"""Reads the OpenAPI description, and fails unless both clients for Python have each operation and each parameter.

Prints a TypeScript program that checks the same for the other package.
"""

import inspect
import json
import re
import sys

from stock_bazaar import AsyncBazaar, Bazaar

RENAMED = {
    "get_account": "list_positions",
    "Idempotency-Key": "key",
    "X-Cluster-Id": "cluster_id",
    "If-Match": "if_match",
    "If-None-Match": "if_none_match",
    "Last-Event-ID": "after",
    "limit": "page_size",
    "token": "made_by",
}


def camel_case(name):
    return re.sub("_(.)", lambda found: found[1].upper(), name)


print("""import assert from "node:assert/strict";
import { Bazaar, UnknownOutcome } from "./dist/index.js";
const bazaar = new Bazaar({ urls: ["http://127.0.0.1:1"] });
// A call accepts its options before it looks at the signal.
const signal = AbortSignal.abort("accepted");
const isAbort = (error: any) => error === "accepted" || (error instanceof UnknownOutcome && /; accepted;/.test(error.message));
const check = (result: any) => assert.rejects(result.next?.() ?? result, isAbort);
const any: any = "1", body: any = { orders: [{ key: "k" }], changes: [{}] };""")
for path in json.load(sys.stdin)["paths"].values():
    for operation in path.values():
        method = RENAMED.get(operation["operationId"], operation["operationId"])
        signature = inspect.signature(getattr(Bazaar, method)).parameters
        asynchronous = inspect.signature(getattr(AsyncBazaar, method)).parameters
        assert list(asynchronous) == list(signature), f"{method} differs between the two clients"
        parameters = operation.get("parameters", [])
        options = {RENAMED.get(it["name"], it["name"]) for it in parameters if it["in"] != "path"}
        # get_readiness always sets this one; only load balancers leave it out.
        options.discard("trading")
        missing = (options | {"timeout"}) - set(signature)
        assert not missing, f"{method} lacks {missing}"
        has_body = "requestBody" in operation and "EmptyBody" not in json.dumps(operation["requestBody"])
        assert has_body == ("body" in signature), f"{method} and its operation differ in their body"
        arguments = ["any" for it in parameters if it["in"] == "path"] + (["body"] if has_body else [])
        arguments.append("{ signal, " + ", ".join(f"{camel_case(name)}: any" for name in sorted(options)) + " }")
        print(f"await check(bazaar.{camel_case(method)}({', '.join(arguments)}));")
