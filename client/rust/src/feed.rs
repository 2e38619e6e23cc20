//! Follows the order or event stream, and resumes at its cursor whenever the connection is lost.

use std::{fmt, time::Duration};

use futures::{Stream, StreamExt, stream::BoxStream};
use reqwest::{Method, RequestBuilder, header};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sse_stream::Sse;
use tokio::time::{sleep, timeout};

use crate::{
    client::{Bazaar, new_request_id},
    error::{Error, Failure, LastAttempt},
    http::{READ_TIMEOUT, parameter, successful, with_query},
    retry::with_jitter,
    sse::{self, invalid},
    types::Cursor,
};

/// The initial reconnect backoff. It doubles after each connection that delivers no items.
const WAIT_FIRST: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(5);
const EVENT_STREAM: &str = "text/event-stream";

/// Where a feed starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Start {
    /// With the cluster's very first item.
    #[default]
    Beginning,
    /// With the first item after the call that opens the feed. All earlier ones are skipped.
    Now,
    /// With the item after a saved [cursor](Feed::cursor).
    After(Cursor),
}

/// Receives the cursor, the disconnect reason and the backoff before the next attempt.
type OnDisconnect = Box<dyn FnMut(&Cursor, &Failure, Duration) + Send>;

/// A live stream of a cluster's orders or events, each delivered once and in order. It reconnects after any outage.
/// Drop it to close the connection.
///
/// ```
/// use stock_bazaar::{Start, new_key, types::{Quantity, Side, TradeBody}};
///
/// # #[tokio::main] async fn main() -> anyhow::Result<()> {
/// # let cluster = bazaar_harness::Cluster::start().await?;
/// # let (bazaar, name) = (stock_bazaar::Bazaar::new(&cluster.url())?, "S1".parse()?);
/// let trade = TradeBody::new(name, Side::Buy, Quantity::new(1)?);
/// let mut feed = bazaar.stream_orders(Start::Beginning, None).await?;
/// let first = bazaar.create_order(&new_key(), &trade).await?;
/// assert_eq!(feed.next().await?.number, first.number);
///
/// // Save the cursor once you have handled an order, and continue there after a restart.
/// let saved = feed.cursor().to_string();
/// drop(feed);
/// let second = bazaar.create_order(&new_key(), &trade).await?;
/// let mut feed = bazaar.stream_orders(Start::After(saved.parse()?), None).await?;
/// assert_eq!(feed.next().await?.number, second.number);
/// # Ok(()) }
/// ```
pub struct Feed<T> {
    cursor: Cursor,
    /// The stream owns the pending step, which makes [`Self::next`] cancel safe.
    steps: BoxStream<'static, (Cursor, Step<T>)>,
    on_disconnect: OnDisconnect,
}

/// The next event on the connection.
enum Step<T> {
    /// An item, or an error for the user.
    Result(Result<T, Error>),
    /// The connection was lost; carries the reason and the backoff before the next attempt.
    Disconnected(Failure, Duration),
}

impl<T: DeserializeOwned + Send + 'static> Feed<T> {
    /// Connects with the usual retries, so that a wrong URL or token fails here instead of hanging forever.
    pub(crate) async fn open(bazaar: &Bazaar, path: String, start: Start) -> Result<Self, Error> {
        let after = match start {
            Start::Beginning => Some(Cursor { number: 0, cluster: None }),
            Start::Now => None,
            Start::After(cursor) => Some(cursor),
        };
        let bazaar = bazaar.for_feed();
        let (connection, cursor) = Connection::open(&bazaar, &path, after.as_ref()).await?;
        // From now on, the reader does its own retries, forever.
        let bazaar = bazaar.retry_for(Duration::ZERO);
        let reader =
            Reader { bazaar, path, cursor: cursor.clone(), connection: Some(connection), wait: Duration::ZERO };
        let steps = futures::stream::unfold(reader, |mut reader| async move {
            let step = reader.step().await;
            Some(((reader.cursor.clone(), step), reader))
        });
        let log = |cursor: &Cursor, why: &Failure, _| tracing::warn!("the feed is disconnected after {cursor}: {why}");
        Ok(Self { cursor, steps: steps.boxed(), on_disconnect: Box::new(log) })
    }

    /// Waits for the next item. This is cancel safe, so you can use it in `tokio::select!`.
    ///
    /// # Errors
    /// [`Error::FeedReset`] after a restore, and [`Error::Failed`] if waiting cannot help, for example because the
    /// token was revoked. After an error, the next call resumes at [`Self::cursor`].
    pub async fn next(&mut self) -> Result<T, Error> {
        loop {
            let (cursor, step) = self.steps.next().await.expect("the steps never end");
            self.cursor = cursor;
            match step {
                Step::Result(result) => return result,
                Step::Disconnected(why, wait) => (self.on_disconnect)(&self.cursor, &why, wait),
            }
        }
    }

    /// The current position in the feed. It formats as a string such as `7@bazaar-1`, which you can save and parse.
    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Calls `report` instead of logging a warning whenever the connection is lost. It receives the cursor, the reason,
    /// and the minimum delay before the next attempt.
    pub fn on_disconnect(&mut self, report: impl FnMut(&Cursor, &Failure, Duration) + Send + 'static) {
        self.on_disconnect = Box::new(report);
    }

    /// Turns the feed into an infinite stream of items, each with its cursor.
    pub fn into_stream(self) -> impl Stream<Item = Result<(Cursor, T), Error>> + Send + Unpin + use<T> {
        Box::pin(futures::stream::unfold(self, |mut feed| async move {
            Some((feed.next().await.map(|item| (feed.cursor.clone(), item)), feed))
        }))
    }
}

impl<T> fmt::Debug for Feed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("cursor", &self.cursor).finish_non_exhaustive()
    }
}

/// The payload of a `reset` message.
#[derive(Deserialize)]
struct Reset {
    message: String,
}

/// Reads the feed across reconnects.
struct Reader {
    bazaar: Bazaar,
    path: String,
    cursor: Cursor,
    connection: Option<Connection>,
    /// The backoff before the next connection.
    wait: Duration,
}

impl Reader {
    /// Reads until there is something to report.
    async fn step<T: DeserializeOwned>(&mut self) -> Step<T> {
        loop {
            let (cursor, result) = match self.next_parsed().await {
                Ok(parsed) => parsed,
                // Keep the cursor, so that a caller that continues does not skip an item.
                Err(request) => {
                    let wait = self.disconnect();
                    return match request.failure.is_retryable() {
                        true => Step::Disconnected(request.failure, wait),
                        false => Step::Result(Err(request.into())),
                    };
                }
            };
            self.cursor = cursor;
            if let Some(result) = result {
                self.wait = Duration::ZERO;
                return Step::Result(result);
            }
        }
    }

    /// Reads one message, connecting first if necessary.
    async fn next_parsed<T: DeserializeOwned>(&mut self) -> Result<Parsed<T>, Box<LastAttempt>> {
        if self.connection.is_none() {
            sleep(with_jitter(self.wait)).await;
            self.connection = Some(Connection::open(&self.bazaar, &self.path, Some(&self.cursor)).await?.0);
        }
        let connection = self.connection.as_mut().expect("it was just opened");
        let parsed = connection.next_message().await.and_then(|message| parse(&message).map_err(invalid));
        parsed.map_err(|failure| {
            let url = connection.url.clone();
            Box::new(LastAttempt { url, request_id: connection.request_id.clone(), failure })
        })
    }

    /// Drops the connection and returns the backoff before the next one.
    fn disconnect(&mut self) -> Duration {
        self.connection = None;
        self.bazaar.choose_again();
        self.wait = (self.wait * 2).clamp(WAIT_FIRST, WAIT_MAX);
        self.wait
    }
}

/// A message's cursor and the value to yield. A `start` message has only a cursor.
type Parsed<T> = (Cursor, Option<Result<T, Error>>);

fn parse<T: DeserializeOwned>(message: &Sse) -> Result<Parsed<T>, Box<dyn std::error::Error + Send + Sync>> {
    let data = message.data.as_deref().unwrap_or_default();
    let result = match message.event.as_deref().unwrap_or_default() {
        "start" => None,
        "reset" => Some(Err(Error::FeedReset(serde_json::from_str::<Reset>(data)?.message))),
        _ => Some(Ok(serde_json::from_str(data)?)),
    };
    Ok((message.id.as_deref().unwrap_or_default().parse()?, result))
}

/// A streaming response from a frontend.
struct Connection {
    url: String,
    request_id: String,
    messages: BoxStream<'static, Result<Sse, Failure>>,
}

impl Connection {
    /// Opens the stream at `path`. Returns the connection and its starting cursor.
    async fn open(bazaar: &Bazaar, path: &str, after: Option<&Cursor>) -> Result<(Self, Cursor), Box<LastAttempt>> {
        // The cursor goes into the query, because a proxy may drop the `Last-Event-ID` header.
        let path = &with_query(path, [parameter("after", after)]);
        let id = &new_request_id();
        let attempt = |request: RequestBuilder| async move {
            let request = request.header(header::ACCEPT, EVENT_STREAM);
            let head = async { successful(request.send().await?).await };
            let response = timeout(READ_TIMEOUT, head).await.map_err(|_| Failure::Timeout)??;
            let kind = response.headers().get(header::CONTENT_TYPE);
            if !kind.is_some_and(|kind| kind.as_bytes().starts_with(EVENT_STREAM.as_bytes())) {
                return Err(invalid(format!("its content type is not {EVENT_STREAM}")));
            }
            let mut connection =
                Self { url: response.url().to_string(), request_id: id.clone(), messages: sse::events(response) };
            let cursor = match after {
                Some(cursor) => cursor.clone(),
                // A stream sends its starting cursor first. Without it, a reconnect would skip the items in between.
                None => (connection.next_message().await?.id.and_then(|id| id.parse().ok()))
                    .ok_or_else(|| invalid("missing start cursor"))?,
            };
            Ok((connection, cursor))
        };
        bazaar.call(Method::GET, path, id, attempt).await
    }

    /// Reads the next complete message. EOF is a failure, because streams are infinite.
    async fn next_message(&mut self) -> Result<Sse, Failure> {
        loop {
            let message =
                self.messages.next().await.ok_or_else(|| Failure::Broken("closed by the server".into()))??;
            // A message without a cursor is not an item. A newer server may send such messages.
            if message.id.is_some() {
                return Ok(message);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_wait_before_a_reconnect_doubles_up_to_its_maximum() {
        let transport: crate::Transport = Arc::new(|_, _| panic!("the feed did not wait"));
        let bazaar = Bazaar::builder(["http://localhost:1"]).build_with(transport).unwrap();
        let cursor = Cursor { number: 0, cluster: None };
        let mut reader = Reader { bazaar, path: String::new(), cursor, connection: None, wait: Duration::ZERO };
        let waits = [(); 8].map(|()| reader.disconnect().as_millis());
        assert_eq!(waits, [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000]);
        assert!(reader.step::<u64>().now_or_never().is_none());
    }
}
