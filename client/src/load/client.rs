//! The loop that makes all load, and what the loop needs from a client.

use std::time::Instant;

use super::pace::Pace;

/// A simulated user, who has at most one request in flight. [`run_client`] decides when the client sends, and the
/// client decides what it sends.
pub(crate) trait Client {
    /// Prepares the next turn, for example by opening a connection. Returns false if the client has no more turns.
    ///
    /// This is a step of its own so that a client without a connection does not take a turn from a schedule that it
    /// shares with other clients.
    async fn get_ready(&mut self) -> bool;

    /// Sends the requests of one turn, and counts their results. `due` is the time at which the turn should have begun.
    /// Returns false after a failure that calls for a short pause, such as a refused connection.
    async fn take_turn(&mut self, due: Instant) -> bool;
}

/// Lets a client take turns at the given pace, until the client has no more turns or the future is dropped.
pub(crate) async fn run_client(client: &mut impl Client, pace: &Pace) {
    while client.get_ready().await {
        let due = pace.next_start().await;
        let succeeded = client.take_turn(due).await;
        pace.rest(succeeded).await;
    }
}
