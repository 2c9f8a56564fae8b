//! Selects a planted bug at run time. The script `plant` copies this file into the crate `base`,
//! and appends the list `NAMES` of all bugs.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The position in `NAMES` of the bug that `QUORATE_BUG` names.
static SELECTED: LazyLock<Option<usize>> = LazyLock::new(|| {
    let name = std::env::var("QUORATE_BUG").ok()?;
    NAMES.iter().position(|known| *known == name).or_else(|| {
        // Exit instead of panicking, because a panic would be mistaken for the effect of a planted
        // bug.
        eprintln!("QUORATE_BUG names the unknown bug {name}; tests/planted lists the bugs");
        std::process::exit(2)
    })
});

static IS_ENABLED: AtomicBool = AtomicBool::new(true);

/// Whether the bug at index `bug` in `NAMES` is selected and enabled.
#[inline]
pub fn is(bug: usize) -> bool {
    *SELECTED == Some(bug) && IS_ENABLED.load(Ordering::Relaxed)
}

pub fn is_selected() -> bool {
    SELECTED.is_some()
}

pub fn set_enabled(is_enabled: bool) {
    IS_ENABLED.store(is_enabled, Ordering::Relaxed);
}
