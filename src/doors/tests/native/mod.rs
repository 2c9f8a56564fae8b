//! The native door within a real edge stage, before real realms, without a log between them.

mod deaf;
mod fuzz;
mod sessions;
mod talks;
