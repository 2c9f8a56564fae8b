//! Tests of the native door with a real edge stage and real realms, but without a log.

mod fuzz;
mod renewals;
mod sessions;
mod slow_readers;
mod transcripts;
mod watches;
