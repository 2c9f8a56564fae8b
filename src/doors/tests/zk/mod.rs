//! Byte-level tests of the ZooKeeper door with a real tree, but without a log.

mod bad;
mod bench;
mod golden;
mod keeper;
mod locals;
mod logins;
mod long;
mod members;
mod passwords;
mod precheck;
mod rights;
mod talks;
