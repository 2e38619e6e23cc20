//! Sends one call to another replica, and defines the call errors.

use bazaar_runtime::link::LinkSender;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use serde::de::DeserializeOwned;

use super::messages::{PeerReply, ToPeer};
use crate::raft::types::TypeConfig;

/// Why a call to a peer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PeerError {
    /// There is no link. The call was not sent.
    #[error("{0}")]
    Unreachable(String),
    /// The call may have been executed.
    #[error("the link closed")]
    Closed,
    /// The call could not be executed, for example because the peer's Raft has stopped.
    #[error("{0}")]
    Failed(String),
}

impl From<PeerError> for RPCError<TypeConfig> {
    fn from(error: PeerError) -> Self {
        match error {
            // Raft backs off before retrying an unreachable peer, but not after a single network error.
            PeerError::Unreachable(_) | PeerError::Failed(_) => Unreachable::new(&error).into(),
            PeerError::Closed => NetworkError::new(&error).into(),
        }
    }
}

/// Calls another replica over `link`. `make` builds the message from its reply address, and the message is sent
/// immediately. The returned future waits for the reply, or until the link closes.
pub(crate) fn call<T: DeserializeOwned, F: FnOnce(PeerReply<T>) -> ToPeer>(
    link: &LinkSender<ToPeer>,
    make: F,
) -> impl Future<Output = Result<T, PeerError>> + use<T, F> {
    let reply = link.call(make, None);
    // The first error means that no reply came. The second is a reply in which the peer reports a failure.
    async move { reply.await.map_err(|_| PeerError::Closed)?.map_err(PeerError::Failed) }
}
