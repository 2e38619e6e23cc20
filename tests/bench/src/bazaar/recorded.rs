//! Records answers of the frontend for the bare web server.

use anyhow::Result;
use reqwest::Client;
use serde::{Deserialize, Serialize};

/// The bare server adds these headers itself.
const OWN_HEADERS: [&str; 3] = ["content-length", "date", "connection"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedAnswer {
    /// Without [`OWN_HEADERS`].
    pub headers: Vec<(String, String)>,
    pub body: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorded {
    /// The response to `GET /stocks`, the first request of the load generator.
    pub list: RecordedAnswer,
    /// The response to `GET /stocks/{name}`.
    pub stock: RecordedAnswer,
}

impl Recorded {
    pub async fn of(client: &Client, url: &str) -> Result<Self> {
        let list = record(client, &format!("{url}/stocks")).await?;
        // Request the stock twice: the second answer comes from the cache, like most answers under load.
        record(client, &format!("{url}/stocks/S0")).await?;
        Ok(Self { list, stock: record(client, &format!("{url}/stocks/S0")).await? })
    }
}

async fn record(client: &Client, url: &str) -> Result<RecordedAnswer> {
    let answer = client.get(url).send().await?.error_for_status()?;
    let kept = answer.headers().iter().filter(|(name, _)| !OWN_HEADERS.contains(&name.as_str()));
    let headers = kept.map(|(name, value)| Ok((name.to_string(), value.to_str()?.to_owned())));
    Ok(RecordedAnswer { headers: headers.collect::<Result<_>>()?, body: answer.text().await? })
}
