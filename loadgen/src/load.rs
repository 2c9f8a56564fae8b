//! Executes one run. Worker threads generate the load, and their measurements are merged into the
//! result.

pub mod aggregator;
pub mod ceiling;
pub mod conditions;
pub mod delays;
pub mod engine;
pub mod error;
pub mod fault;
pub mod gaps;
pub mod incidents;
pub mod measurement;
mod mix;
pub mod observer;
pub mod packed;
pub mod pool;
pub mod probe;
pub mod progress;
pub mod record;
pub mod recorder;
pub mod replay;
pub mod run;
pub mod shared;
pub mod slowest;
pub mod source;
pub mod subprocess;
pub mod tail;
pub mod usage;
pub mod watchers;
pub mod worker;
