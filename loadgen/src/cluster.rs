//! Starts and monitors the servers under test, and finds their leader.

pub mod detect;
pub mod env;
pub mod leader;
pub mod procfs;
pub mod systems;
