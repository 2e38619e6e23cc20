//! Audit logging: records operator actions and rejected credentials in the regular log.

use std::{fmt, net::SocketAddr, time::Duration};

use axum::http::Extensions;
use bazaar_shop::KeyScope;

use crate::{
    security::{auth::Sender, tls::Peer},
    telemetry::log_limit::RateLimit,
};

/// How many denials are logged per interval. Anyone can trigger one, so these lines must not be able to fill a disk.
/// The limits here allow about 20 MB a day.
const REFUSALS_PER_INTERVAL_MAX: u64 = 5;
const REFUSAL_INTERVAL: Duration = Duration::from_secs(10);
const QUOTED_CHARS_MAX: usize = 160;

/// The other end of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Remote {
    pub(crate) address: SocketAddr,
    /// The owner of its certificate, if the listener asks for one.
    pub(crate) peer: Option<Peer>,
}

/// Who sent a request to an internal listener.
#[derive(Debug)]
pub struct Requester {
    remote: Remote,
    /// The name of the token, if the route needs one.
    token: Option<KeyScope>,
}

impl Requester {
    /// Reads the requester from the extensions of a request. Returns `None` on a public listener.
    pub(crate) fn of(extensions: &Extensions) -> Option<Self> {
        Some(Self { remote: *extensions.get()?, token: extensions.get::<Sender>().and_then(Sender::scope).cloned() })
    }

    /// Logs the requested action, such as `remove replica 4`. Call it before the action, so that no crash or disconnect
    /// can leave an action unlogged.
    pub fn log(&self, action: impl fmt::Display) {
        tracing::info!(
            address = %self.remote.address,
            certificate = self.remote.peer.map(|Peer(identity)| identity.to_string()),
            token = self.token.as_ref().map(ToString::to_string),
            "requested: {action}"
        );
    }
}

/// Logs that `remote` was denied access. During a flood most lines are suppressed, and the next line logged reports how
/// many.
pub(crate) fn log_refusal(remote: Remote, what: impl fmt::Display, reason: &str) {
    static LINES: RateLimit = RateLimit::new(REFUSALS_PER_INTERVAL_MAX, REFUSAL_INTERVAL);
    let Some(not_logged) = LINES.allows() else { return };
    let shorten = |text: &str| text.chars().take(QUOTED_CHARS_MAX).collect::<String>();
    tracing::warn!(
        address = %remote.address,
        certificate = remote.peer.map(|Peer(identity)| identity.to_string()),
        request = shorten(&what.to_string()),
        reason = shorten(reason),
        not_logged = Some(not_logged).filter(|count| *count > 0),
        "access refused"
    );
}
