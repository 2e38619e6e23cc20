//! Tests for the trade rule and the record, error and configuration formats.

mod bodies;
mod delay_budget;
mod imports;
mod numbers;
mod records;
mod spellings;
