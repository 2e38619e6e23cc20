//! Guards the files that a process keeps on disk. The databases themselves belong to the replicas and the catalog.
//!
//! - [`data_dir`] makes sure that a process uses the right directory, and has exclusive access. A marker file names the
//!   kind of process and the format of the data, and a lock keeps a second process out.
//! - [`anchor`] keeps a server in that directory, and stops it if another one appears at the same path.
//! - [`disk`] keeps a reserve of space, so that a full disk stops new trades instead of crashing a replica.
//! - [`files`] renames durably, and deletes temporary directories.
//! - [`snapshot_dir`] lists the files of a snapshot with their checksums, so that a copy can be verified.
//!
//! A process never writes its data into a directory that it does not recognize. If an operator starts a replica on the
//! catalog's directory, for example, the replica finds the catalog's marker there, and exits with an error that names
//! the other process.
//!
//! Start with [`data_dir::DataDir::open`].

pub mod anchor;
pub mod data_dir;
pub mod disk;
pub mod files;
pub mod snapshot_dir;
