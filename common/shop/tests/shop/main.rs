mod balances;
mod hashes;
mod rule;
