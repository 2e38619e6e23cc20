//! Tests for the trade rule and the record, error and configuration formats.

mod bodies;
mod delay_budget;
mod events;
mod import_rules;
mod imports;
mod listings;
mod numbers;
mod records;
mod results;
mod settings;
mod spellings;
mod views;
