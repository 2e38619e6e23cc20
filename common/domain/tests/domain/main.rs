//! Tests of the trade rule and of the formats of records, errors and configuration files.

mod balances;
mod delay_budget;
mod hashes;
mod imports;
mod records;
mod rule;
