//! A stub for builds without planted bugs. `tests/planted/plant` replaces this file in its copy of
//! the sources.

/// Whether the environment variable `QUORATE_BUG` has selected a bug.
pub fn is_selected() -> bool {
    false
}

/// Enables or disables the selected bug for the whole process. The bug is enabled initially.
pub fn set_enabled(_: bool) {}
