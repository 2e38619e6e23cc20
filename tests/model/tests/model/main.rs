//! Runs the model's scenarios as tests. Each search must find no stale lookup, and must reach its goals, which show
//! that it is not vacuous. The library's `lib.rs` introduces the model.

mod scenarios;
