//! The API description and `GET /docs`

use bazaar_test_support::openapi::Document;
use serde_json::Value;

use crate::fakes::{Bazaar, bazaar, send};

async fn document(bazaar: &Bazaar) -> Document {
    let response = bazaar.get("/openapi.json").await;
    assert_eq!((response.status, response.header("content-type")), (200, "application/json"));
    Document::new(response.json())
}

/// A path with a value for every parameter.
pub(crate) fn filled(template: &str) -> String {
    template.replace("{name}", "GameStart").replace("{number}", "1").replace("{id}", "1").replace("{key}", "a%2Fb")
}

#[tokio::test]
async fn exactly_the_described_methods_are_allowed() {
    let bazaar = bazaar().await;
    let document = document(&bazaar).await;
    let described: Vec<(&str, &str)> = document.operations().map(|(method, path, _)| (method, path)).collect();
    assert!(described.len() > 10, "{described:?}");
    for (_, path) in &described {
        for method in ["get", "post", "put", "patch", "delete"] {
            if path.ends_with("/stream") && method == "get" {
                // This stream never ends, so it is tested separately.
                continue;
            }
            let url = format!("http://{}{}", bazaar.public, filled(path));
            let response = send(bazaar.client.request(method.to_uppercase().parse().unwrap(), url)).await;
            let refused = response.status != 304 && response.text.starts_with('{') && {
                let kind = response.kind();
                kind == "not_found" || kind == "method_not_allowed"
            };
            assert_eq!(refused, !described.contains(&(method, path)), "{method} {path}: {}", response.text);
            assert_eq!(response.header("allow").is_empty(), !refused, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn operation_ids_are_unique_and_path_parameters_are_described() {
    let bazaar = bazaar().await;
    let document = document(&bazaar).await;
    assert_eq!(document.value()["openapi"], "3.1.0");
    let mut names = std::collections::BTreeSet::new();
    for (_, path, operation) in document.operations() {
        assert!(names.insert(operation["operationId"].as_str().unwrap().to_owned()), "{path}");
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let in_path = parameters.filter(|parameter| parameter["in"] == "path");
        let described: Vec<String> =
            in_path.map(|parameter| format!("{{{}}}", parameter["name"].as_str().unwrap())).collect();
        let wanted: Vec<&str> = path.split('/').filter(|part| part.starts_with('{')).collect();
        assert_eq!(described, wanted, "{path}");
    }
}

#[tokio::test]
async fn the_description_has_regular_ids_a_token_and_stocks_first() {
    let document = document(&bazaar().await).await;
    let value = document.value();
    assert_eq!(value["components"]["securitySchemes"]["token"]["scheme"], "bearer");
    assert_eq!(value["tags"][0]["name"], "stocks");
    assert_eq!(value["components"]["schemas"]["Order"]["properties"]["basket"]["type"], "integer");
    for (method, path, operation) in document.operations() {
        let (verb, _) = operation["operationId"].as_str().unwrap().split_once('_').unwrap();
        assert_eq!(["get", "list", "stream"].contains(&verb), method == "get", "{path}");
        assert!(value["tags"].as_array().unwrap().iter().any(|tag| tag["name"] == operation["tags"][0]), "{path}");
    }
}

#[tokio::test]
async fn every_union_is_decidable_and_no_limit_is_nullable() {
    document(&bazaar().await).await.check_for_generators().unwrap();
}

#[tokio::test]
async fn the_docs_page_loads_nothing_from_other_hosts() {
    let bazaar = bazaar().await;
    let page = bazaar.get("/docs").await;
    assert_eq!((page.status, page.header("content-type")), (200, "text/html"));
    assert!(page.header("content-security-policy").contains("default-src 'none'"));
    assert!(!page.text.contains("http://") && !page.text.contains("https://"), "{}", page.text);
    for link in page.text.split(['"', '\'']).filter_map(|word| word.strip_suffix(".js").or(word.strip_suffix(".css"))) {
        for ending in [".js", ".css"] {
            if page.text.contains(&format!("{link}{ending}\"")) {
                let file = bazaar.get(&format!("/docs/{}{ending}", link.trim_start_matches("./"))).await;
                assert_eq!(file.status, 200, "{link}");
            }
        }
    }
    let start = bazaar.get("/docs/swagger-initializer.js").await;
    assert!(start.text.contains("/openapi.json") && page.text.contains("<html"), "{}", start.text);
    bazaar.get("/docs/nothing").await.assert_error(404, "not_found", "file not found: /docs/nothing");
}

#[tokio::test]
async fn problem_details_match_the_description() {
    let bazaar = bazaar().await;
    let request = bazaar.client.get(format!("http://{}/stocks/Nobody", bazaar.public));
    let response = send(request.header("accept", "application/problem+json")).await;
    assert_eq!((response.status, response.header("content-type")), (404, "application/problem+json"));
    assert_eq!(response.json()["kind"], Value::from("stock_not_found"));
}

/// A newcomer starts at the top of the page, on a cluster without tokens.
#[tokio::test]
async fn the_first_operations_of_the_docs_page_need_no_token() {
    let bazaar = bazaar().await;
    let first_tag = bazaar.get("/openapi.json").await.json()["tags"][0]["name"].clone();
    let document = document(&bazaar).await;
    let first: Vec<_> = document.operations().filter(|(_, _, operation)| operation["tags"][0] == first_tag).collect();
    assert!(!first.is_empty());
    for (method, path, _) in first {
        let url = format!("http://{}{}", bazaar.public, filled(path));
        let response = send(bazaar.client.request(method.to_uppercase().parse().unwrap(), url)).await;
        assert_eq!(response.status, 200, "{method} {path}: {}", response.text);
    }
}
