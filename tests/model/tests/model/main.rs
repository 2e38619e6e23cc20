//! Runs the model's scenarios as tests. Each search must find no stale lookup, and must reach its goals, which show
//! that something has happened in it. The library's `lib.rs` introduces the model.

mod scenarios;
