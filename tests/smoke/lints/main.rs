//! Repository checks that no existing linter covers, run by `scripts/check/lint`. They do not test the product, so they
//! are not part of `scripts/test`.

mod docs;
mod layout;
