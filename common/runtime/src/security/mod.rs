//! Decides who may connect to a listener, and who may send which request.
//!
//! There are three kinds of unwanted callers, and a part for each:
//!
//! - Strangers on the network. [`tls`] encrypts connections, and a certificate tells an internal listener which process
//!   or operator calls.
//! - Clients that want more than they are allowed. [`auth`] checks the token of a request, its scopes and its account.
//! - Websites that misuse the browser of a visitor. [`cross_site`] refuses their requests, also in a cluster without
//!   TLS.
//!
//! [`audit`] logs refusals and the actions of operators. `reload.rs` loads changed certificates and tokens without a
//! restart, and [`agreement`] notices a machine that has other ones than the rest.
//!
//! TLS and tokens are optional, but `args.rs` refuses two unsafe combinations at the start. Tokens need TLS, because
//! anybody could otherwise bypass them on an internal listener. And a listener that other machines can reach needs TLS,
//! unless the operator passes `--insecure`.
//!
//! For example, a trade in a secured cluster is checked twice. The frontend checks that the client's token has the
//! scope `trade`. The frontend then sends the trade over a link, which the leader has accepted because of the
//! frontend's certificate.
//!
//! Begin with [`auth::Auth::check`]. `docs/guides/security.md` shows how operators set all this up.

pub mod agreement;
pub(crate) mod args;
pub mod audit;
pub mod auth;
pub mod cross_site;
pub(crate) mod reload;
pub mod tls;
