//! Tests of the trade rule and of the formats of records, errors and configuration files.

mod hashes;
mod imports;
mod records;
mod rule;
