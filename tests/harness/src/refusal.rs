//! Checks why a request or a command was rejected.
//!
//! A test that accepts any error also passes when something else fails first. It may then never reach the scenario
//! under test. So each check names the error kind and a distinctive part of the message.

use anyhow::{Context, Result, ensure};
use bazaar_protocol::ErrorKind;
use reqwest::{RequestBuilder, Response, StatusCode};
use serde_json::Value;

use crate::openapi;

/// Checks that a message, or the output of a command, contains `reason`.
pub fn check_reason(message: &str, reason: &str) -> Result<()> {
    ensure!(message.contains(reason), "expected the reason '{reason}', got: {message}");
    Ok(())
}

/// Checks that a status and a body are an error of this kind, whose message contains `reason`.
pub fn check_error((status, body): &(StatusCode, Value), kind: ErrorKind, reason: &str) -> Result<()> {
    let error = &body["error"];
    let has_kind = *status == kind.status() && error["kind"] == kind.as_str();
    ensure!(has_kind, "expected {} ({reason}), got {status} {body}", kind.as_str());
    check_reason(error["message"].as_str().unwrap_or_default(), reason)
}

/// Reads a response and checks it like [`check_error`]. Returns the field `error` of its body.
pub async fn read_error(response: Response, kind: ErrorKind, reason: &str) -> Result<Value> {
    let url = response.url().clone();
    let mut reply = (response.status(), response.json().await.with_context(|| format!("{url} sent no JSON"))?);
    check_error(&reply, kind, reason).with_context(|| format!("in the response from {url}"))?;
    Ok(reply.1["error"].take())
}

/// Sends a request, and checks its response like [`read_error`]. The response must also match the API description.
pub async fn expect_error(request: RequestBuilder, kind: ErrorKind, reason: &str) -> Result<Value> {
    read_error(openapi::send(request).await?, kind, reason).await
}
