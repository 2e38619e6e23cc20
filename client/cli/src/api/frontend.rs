//! The client library, set up with a command's credentials, and the few reads that only commands need.
//!
//! A [`Frontend`] sends each request once, so that a command fails fast. Retries are opt-in.

use std::{ops::Deref, sync::Arc, time::Duration};

use anyhow::{Result, bail};
use bazaar_protocol::{ClusterId, api::OrderView};
use bazaar_runtime::{Caller, dns};
use futures::FutureExt;
use reqwest::{RequestBuilder, Url};
use serde::Serialize;
use stock_bazaar::{
    Bazaar, CacheUse,
    http::{self, BufferedResponse, READ_TIMEOUT},
    types::OrderFilter,
};

pub(crate) use super::explain::{sentence, untrusted};
use crate::{
    api::access::Access,
    output::exit::{CliError, Exit, Failure},
};

/// Counts how many lookups were cache hits, misses and bypasses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct CacheCounts {
    pub hit: u64,
    pub miss: u64,
    pub bypass: u64,
}

impl CacheCounts {
    /// Counts one lookup. `None` means a response without `X-Cache`, which is not counted.
    pub fn count(&mut self, cache: Option<CacheUse>) {
        match cache {
            Some(CacheUse::Hit) => self.hit += 1,
            Some(CacheUse::Miss) => self.miss += 1,
            Some(CacheUse::Bypass) => self.bypass += 1,
            None => {}
        }
    }
}

/// A client for the frontends, and the credentials that it uses. It dereferences to the library's [`Bazaar`].
#[derive(Debug, Clone)]
pub struct Frontend {
    access: Access,
    bazaar: Bazaar,
}

impl Deref for Frontend {
    type Target = Bazaar;

    fn deref(&self) -> &Bazaar {
        &self.bazaar
    }
}

impl Frontend {
    /// Creates a client for the frontend at `url`, with the credentials in `access`.
    pub fn reached_by(access: Access, url: &str) -> Result<Self> {
        Self::any_of(access, &[url.to_owned()])
    }

    /// Creates a client that can use any of these frontends. `urls` must not be empty, and all must belong to one
    /// cluster. Fails if a URL is invalid, or if the token would be exposed in transit.
    pub(crate) fn any_of(access: Access, urls: &[String]) -> Result<Self> {
        for url in urls {
            if !is_http(url) {
                let form = "set --url in the form http://host:port or https://host:port";
                bail!(CliError::new(Exit::Usage, format!("invalid frontend URL '{url}'; {form}")));
            }
            if access.authorization().is_some() {
                access.must_protect_token(url)?;
            }
        }
        Ok(Self { bazaar: client(access.caller(), urls)?, access })
    }

    /// The HTTP client, for requests to other processes.
    pub fn caller(&self) -> &Caller {
        self.access.caller()
    }

    /// The credentials of this client.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Whether this client may read the orders of all accounts. A token that is bound to one account may not.
    pub async fn sees_all_orders(&self) -> Result<bool, Failure> {
        Ok(self.get_token().await?.account.is_none())
    }

    /// Whether the token has the `manage` scope.
    pub async fn may_manage(&self) -> Result<bool, Failure> {
        Ok(self.get_token().await?.scopes.iter().any(|scope| scope == "manage"))
    }

    /// Fails if the token does not permit trades. To find that out without trading, this posts an empty order: the
    /// frontend checks permissions before parsing the body.
    pub async fn must_permit_trades(&self) -> Result<()> {
        // A cluster without TLS has no tokens, so everybody may trade and there is nothing to check.
        if !self.access.connector().is_on() {
            return Ok(());
        }
        let request = self.caller().post(format!("{}/orders", self.choose().await)).timeout(READ_TIMEOUT);
        match send(request).await {
            Err(failure) if failure.is_denied() => Err(explained(self, &failure)),
            _ => Ok(()),
        }
    }

    /// The number of the newest order that this client sees, or 0 if there is none.
    pub async fn newest_order(&self) -> Result<u64, Failure> {
        Ok(newest_order(self).await?.map_or(0, |order| order.number))
    }

    /// Asks the frontend for its cluster id. Returns `None` if the request fails or the cluster has no leader.
    pub async fn cluster_id(&self) -> Option<ClusterId> {
        self.get_leader().await.ok()?.data.cluster_id
    }
}

/// Creates a library client that sends requests through `caller`, without retries.
pub(super) fn client(caller: &Caller, urls: &[String]) -> Result<Bazaar> {
    let caller = caller.clone();
    let transport = move |method, url: String| {
        let request = caller.request(method, &url);
        async move {
            if let Ok(url) = Url::parse(&url) {
                dns::prefetch(&url).await;
            }
            request
        }
        .boxed()
    };
    let client = Bazaar::builder(urls).build_with(Arc::new(transport));
    Ok(client.map_err(|error| CliError::new(Exit::Usage, error.to_string()))?.retry_for(Duration::ZERO))
}

/// The newest order that this client sees.
pub async fn newest_order(bazaar: &Bazaar) -> Result<Option<OrderView>, Failure> {
    Ok(bazaar.list_orders(&OrderFilter { newest_first: true, ..OrderFilter::default() }).take(1).await?.pop())
}

/// Whether a string is a valid `http://` or `https://` URL.
fn is_http(url: &str) -> bool {
    Url::parse(url).is_ok_and(|parsed| matches!(parsed.scheme(), "http" | "https") && parsed.has_host())
}

/// Parses an argument that is the URL of a process.
pub fn parse_url(text: &str) -> Result<String, &'static str> {
    is_http(text).then(|| text.to_owned()).ok_or("expected http://host:port or https://host:port")
}

/// Sends a request and reads the whole response.
pub(super) async fn send(request: RequestBuilder) -> Result<BufferedResponse, Failure> {
    http::send(resolved(request).await?).await
}

/// Sends a request, and passes each chunk of the response to `take`.
pub(crate) async fn download(request: RequestBuilder, take: impl FnMut(&[u8])) -> Result<(), Failure> {
    http::send_to(resolved(request).await?, take).await.map(drop)
}

/// Resolves the host name of a request in advance, so that this does not count towards its timeout.
async fn resolved(request: RequestBuilder) -> Result<RequestBuilder, Failure> {
    let (client, request) = request.build_split();
    let request = request?;
    dns::prefetch(request.url()).await;
    Ok(RequestBuilder::from_parts(client, request))
}

/// Converts a failed frontend request into a command error with a hint and the matching exit code.
pub fn explained(frontend: &Frontend, failure: &(impl Clone + Into<Failure>)) -> anyhow::Error {
    let failure = failure.clone().into();
    CliError::caused_by(&failure, sentence(frontend.url(), &failure)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_argument_must_be_http_or_https() {
        let urls = ["http://h:1", "https://h:1", "ftp://h:1", "h:1"];
        assert_eq!(urls.map(|url| parse_url(url).is_ok()), [true, true, false, false]);
    }

    #[test]
    fn each_lookup_counts_once_under_its_use_of_the_cache() {
        let mut counts = CacheCounts::default();
        for (cache, times) in
            [(Some(CacheUse::Hit), 1), (Some(CacheUse::Miss), 2), (Some(CacheUse::Bypass), 3), (None, 4)]
        {
            (0..times).for_each(|_| counts.count(cache));
        }
        assert_eq!(counts, CacheCounts { hit: 1, miss: 2, bypass: 3 });
    }
}
