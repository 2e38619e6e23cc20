//! The short set of tests on the real programs, which `cargo test` runs. They need no root, browser or download.

mod backup;
mod crashes;
mod deploy;
mod docs;
mod layout;
mod readme;
mod scripts;
mod security;
mod simulation;
mod starts;
