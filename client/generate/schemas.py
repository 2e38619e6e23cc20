"""Reads the OpenAPI description, and prints the schemas from which scripts/build/client-types generates the packages' types."""

import json
import sys

description = json.load(sys.stdin)
schemas = description["components"]["schemas"]


def define_union(name, members):
    """Gives each member a name. The generators would number them."""
    schemas.update(members)
    schemas[name] = {"oneOf": [{"$ref": f"#/components/schemas/{member}"} for member in members]}


def event(kinds, required, absent):
    """The events of some types, so that a type checker knows their fields from their `type`."""
    common = schemas["Event"]
    fields = {name: field for name, field in common["properties"].items() if name not in absent}
    fields["type"] = {"type": "string", "enum": kinds}
    return {**common, "properties": fields, "required": common["required"] + required}


of_holds = [kind for kind in schemas["EventType"]["enum"] if kind.startswith("hold_")]
assert set(schemas["EventType"]["enum"]) == {"order", "stock_changed", *of_holds}, "a new event type needs a schema"
events = {
    "OrderEvent": event(["order"], ["order"], ["stock", "expires"]),
    "HoldEvent": event(of_holds, ["basket", "expires"], ["order", "stock"]),
    "StockEvent": event(["stock_changed"], ["stock"], ["order", "basket", "expires"]),
}
# This member makes a type checker ask for a default case. With any string as its `type`, a comparison such as
# `type == "order"` would no longer tell the checker which fields an event has.
events["LaterEvent"] = {
    **event(["(a later type)"], [], ["order", "stock", "basket", "expires"]),
    "description": "An event that a later server has added. Its `type` is a name that this package does not know.",
}
define_union("Event", events)

# A later server may add values to these.
for name in ["ErrorKind", "EventType", "BasketState"]:
    known = schemas[name]
    values = {"type": "string", "enum": known["enum"]}
    schemas[name] = {"description": known["description"], "anyOf": [values, {"type": "string", "x-later": True}]}

actions = schemas["StockChangeBody"]["oneOf"]
define_union(
    "StockChangeBody", {body["properties"]["action"]["enum"][0].title() + "StockBody": body for body in actions}
)

forms = ["KeyBasket", "KeyBasketReturn", "KeyRejection", "KeyStockChange"]
of_keys = {name: schemas[f"{name}Response"]["properties"]["data"] for name in forms}
define_union("KeyResult", {"Order": schemas["Order"], **of_keys})
define_union("BatchResult", {"TradeReceipt": schemas["TradeReceipt"], "BatchError": schemas["ErrorResponse"]})
define_union("StockBatchResult", {"StockChange": schemas["StockChange"], "BatchError": schemas["ErrorResponse"]})

# The packages unwrap responses and pages.
for name in list(schemas):
    if name.endswith(("Response", "Page", "ResultList")) or name in ["Account", "EmptyBody", "Problem"]:
        del schemas[name]
json.dump(
    {"openapi": description["openapi"], "info": description["info"], "components": {"schemas": schemas}}, sys.stdout
)
