//! The operator's commands, in situations that are slow or hard to bring about with a real cluster.

mod backup;
mod certs;
mod check;
mod deploy;
mod local;
mod log;
mod members;
mod offline;
mod restore;
mod scripted;
mod startup;
mod status;
mod switching;
