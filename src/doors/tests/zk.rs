//! Byte-level tests of the ZooKeeper door with a real tree, but without a log.

mod golden;
mod harness;
mod keeper;
mod local_sessions;
mod logins;
mod long_reads;
mod malformed;
mod members;
mod passwords;
mod permissions;
mod precheck;
mod requests;
