mod balances;
mod hashes;
mod lists;
mod rule;
