//! Bounds the memory used by large request and response bodies, and with it how long they can delay other requests.

use bazaar_protocol::{ApiError, ErrorKind};
use bazaar_runtime::http::fair::{Pool, Share};

/// The total memory budget for bodies of one kind.
const BODIES_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The memory for one kind of body. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct BodyMemory(Pool);

impl Default for BodyMemory {
    fn default() -> Self {
        Self(Pool::new(BODIES_BYTES_MAX))
    }
}

impl BodyMemory {
    /// Waits until the current client may have another body of about this size.
    ///
    /// # Errors
    /// `overloaded`.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Share, ApiError> {
        let message = "too many large requests are in progress; send fewer at a time";
        self.0.take(bytes).await.ok_or_else(|| ApiError::new(ErrorKind::Overloaded, message))
    }
}
