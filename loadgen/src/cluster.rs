//! Starts the servers under test, and finds their leader.

pub mod caller;
pub mod deployment;
pub mod detect;
pub mod file;
pub mod leader;
pub mod system;
