//! What `openapi::finish` makes of the descriptions that utoipa derives.
#![allow(dead_code, reason = "only the schemas of the types are used")]

use std::time::Duration;

use bazaar_protocol::api::Data;
use bazaar_runtime::{
    Caller,
    openapi::{self, KeyHeader, ReadyQuery},
};
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::requests::{listen, send};

#[derive(Serialize, ToSchema)]
struct Part;

#[derive(Serialize, ToSchema)]
struct Item {
    note: Option<String>,
    part: Option<Part>,
    #[schema(required)]
    owner: Option<String>,
    next_page: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct NoteBody {
    note: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum ChangeBody {
    Fields { name: String },
    Note(NoteBody),
}

#[utoipa::path(
    get, path = "/items/{*rest}", tag = "orders", params(ReadyQuery, KeyHeader),
    responses((status = 200, body = Data<Vec<Item>>), (status = 201, body = Item)),
)]
async fn list() {}

#[utoipa::path(
    post, path = "/items", tag = "stocks", request_body = Option<ChangeBody>,
    responses((status = 200, body = Data<Item>, headers(("ETag")))),
    extensions(("x-errors" = json!([["no_quorum", "no_leader"], "not_found"]))),
)]
async fn change() {}

#[utoipa::path(put, path = "/items", tag = "stocks", request_body = inline(ChangeBody), responses((status = 200)))]
async fn replace() {}

#[tokio::test]
async fn the_description_says_what_the_listener_really_accepts_and_returns() {
    let routes = OpenApiRouter::default().routes(routes!(list)).routes(routes!(change, replace));
    let address = listen(openapi::finish(routes, "Shop", "Sells items.")).await;
    let caller = Caller::new();
    let document: Value =
        caller.get_json(&caller.url(address, "/openapi.json"), Duration::from_secs(60)).await.unwrap();
    let schema = |name: &str| json!({"$ref": format!("#/components/schemas/{name}")});
    let nullable = json!({"type": ["string", "null"]});
    let content = "content/application~1json/schema";
    let post = "/paths/~1items/post";
    let get = "/paths/~1items~1{rest}/get";
    let schemas = "/components/schemas";
    for (pointer, expected) in [
        ("/info/title".to_owned(), json!("Shop")),
        ("/info/description".into(), json!("Sells items.")),
        ("/tags".into(), json!([{"name": "stocks"}, {"name": "orders"}, {"name": "probes"}])),
        ("/security".into(), json!([{"token": []}, {}])),
        ("/components/securitySchemes/token/scheme".into(), json!("bearer")),
        ("/paths/~1openapi.json/get/security".into(), json!([])),
        (format!("{post}/security"), Value::Null),
        (
            format!("{schemas}/Item/properties"),
            json!({"note": {"type": "string"}, "part": schema("Part"), "owner": nullable, "next_page": nullable}),
        ),
        (format!("{schemas}/NoteBody/properties/note"), nullable.clone()),
        (format!("{schemas}/ChangeBody/oneOf/0/additionalProperties"), json!(false)),
        (format!("{schemas}/ChangeBody/oneOf/1"), schema("NoteBody")),
        (format!("{schemas}/ItemResponse/properties/data"), schema("Item")),
        (format!("{schemas}/ItemList/properties/data"), json!({"type": "array", "items": schema("Item")})),
        (format!("/paths/~1items/put/requestBody/{content}/oneOf/0/additionalProperties"), json!(false)),
        (format!("{post}/requestBody/{content}"), schema("ChangeBody")),
        (format!("{post}/responses/200/{content}"), schema("ItemResponse")),
        (format!("{post}/responses/200/headers/ETag/$ref"), json!("#/components/headers/ETag")),
        (format!("{post}/responses/404/description"), json!("`not_found`")),
        (format!("{post}/responses/413/description"), json!("`payload_too_large`")),
        (format!("{post}/responses/503/description"), json!("`no_leader`, `no_quorum`")),
        (format!("{post}/x-errors"), Value::Null),
        (format!("{get}/responses/200/{content}"), schema("ItemList")),
        (format!("{get}/responses/413"), Value::Null),
    ] {
        assert_eq!(document.pointer(&pointer).unwrap_or(&Value::Null), &expected, "{pointer}");
    }
    let response = send(address, "GET /items/a/b?Idempotency-Key=a", "").await;
    assert!(response.contains("this path accepts trading\""), "{response}");
}
