//! Checks of the repository itself, for which no existing linter has a rule. `scripts/check/lint` runs them. They say
//! nothing about whether the product works, so they are not part of `scripts/test`.

mod docs;
mod layout;
