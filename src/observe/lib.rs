//! What the server reports about itself: counters, histograms and their text formats. Nothing here reads a
//! clock.

pub mod audit;
mod buckets;
mod counter;
mod latency;
pub mod lines;
mod repeats;
mod seldom;
mod spans;
mod text;
mod traces;

pub use audit::{Act, Audit};
pub use buckets::Buckets;
pub use counter::{Counter, Kind, LoopCounters, Number};
pub use latency::{Latency, Published};
pub use repeats::Repeats;
pub use seldom::Seldom;
pub use spans::Spans;
pub use text::Text;
pub use traces::{Step, Trace, Traces, Wanted};
