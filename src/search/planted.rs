//! A build without planted bugs. `tests/planted/plant` replaces this file in its copy of the sources.

/// Whether the environment variable `QUORATE_BUG` has selected a bug.
pub fn is_selected() -> bool {
    false
}

/// Turns the selected bug on or off for the whole process. It is on at first.
pub fn set_enabled(_: bool) {}
