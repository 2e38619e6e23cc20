//! Tests of the trade rule and of the formats of records, errors and configuration files.

mod bodies;
mod delay_budget;
mod imports;
mod records;
