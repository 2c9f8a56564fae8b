//! One run: threads that connect, send and count, and the figures computed from their measurements.

pub mod audience;
pub mod book;
pub mod ceiling;
pub mod crowd;
pub mod engine;
pub mod fault;
pub mod fold;
pub mod packed;
pub mod part;
pub mod probe;
pub mod progress;
pub mod record;
pub mod run;
pub mod source;
pub mod worker;
