//! The API description matches the routes.

use bazaar_runtime::Caller;
use bazaar_test_support::openapi::{Document, send};

use crate::support::Cluster;

#[tokio::test]
async fn exactly_the_described_methods_exist() {
    let cluster = Cluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let catalog = cluster.catalog(directory.path()).await;
    catalog.until_listed().await;
    let document = Document::new(catalog.get("/openapi.json").await.json().await.unwrap());
    let described: Vec<(&str, &str)> = document.operations().map(|(method, path, _)| (method, path)).collect();
    assert!(described.len() >= 7, "{described:?}");
    for (_, path) in &described {
        for method in ["get", "post", "put", "delete"] {
            let url = format!("{}{}", catalog.url, path.replace("{name}", "GameStart"));
            let request = Caller::new().http().request(method.to_uppercase().parse().unwrap(), url);
            // The request is invalid, but only an undescribed method gets 405.
            let status = send(request).await.unwrap().status();
            assert_eq!(status == 405, !described.contains(&(method, path)), "{method} {path}: {status}");
        }
    }
    catalog.stop().await;
}
