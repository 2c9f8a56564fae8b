//! Tests of the native door with a real edge stage and real realms, but without a log.

mod deaf;
mod fuzz;
mod sessions;
mod talks;
