//! Decides who may connect to a listener, and who may send which request.
//!
//! There are three threats, with one module for each:
//!
//! - Network attackers. [`tls`] encrypts connections, and a certificate tells an internal listener which process or
//!   operator calls.
//! - Clients that exceed their permissions. [`auth`] checks a request's token, its scopes and its account.
//! - Websites that abuse a visitor's browser. [`cross_site`] rejects their requests, even in a cluster without TLS.
//!
//! [`audit`] logs denials and operator actions. `reload.rs` loads changed certificates and tokens without a restart,
//! and [`agreement`] detects a machine whose copies differ.
//!
//! TLS and tokens are optional, but `args.rs` rejects two unsafe combinations at startup. Tokens need TLS, because
//! anybody could otherwise bypass them on an internal listener. And a listener that other machines can reach needs TLS,
//! unless the operator passes `--insecure`.
//!
//! For example, a trade in a secured cluster is checked twice. The frontend checks that the client's token has the
//! `trade` scope. The frontend then sends the trade over a link, which the leader has accepted because of the
//! frontend's certificate.
//!
//! Start with [`auth::Auth::check`]. `docs/guides/security.md` shows how operators set all this up.

pub mod agreement;
pub(crate) mod args;
pub mod audit;
pub mod auth;
pub mod cross_site;
pub(crate) mod reload;
pub mod tls;
