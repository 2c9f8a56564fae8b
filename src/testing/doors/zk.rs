//! Byte-level tests of the ZooKeeper door with the real edge and apply stages.

mod admission;
mod costs;
mod golden;
mod keeper;
mod local_sessions;
mod logins;
mod long_reads;
mod malformed;
mod members;
mod passwords;
mod permissions;
mod precheck;
pub mod records;
mod requests;
pub mod setup;
