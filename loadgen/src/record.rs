//! Records traffic. `proxy` forwards it on one thread, and `writer` stores the trace on another.

pub mod proxy;
mod tunnel;
pub mod writer;
