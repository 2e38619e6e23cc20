mod balances;
mod baskets;
mod hashes;
mod holds;
mod keys;
mod lists;
mod rule;
mod shop;
