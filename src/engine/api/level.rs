//! The feature levels. A level is a version of the commands and of their effects on the state.

/// The newest feature level that this build supports. Raise it whenever a command or its effect on
/// the state changes.
pub const FEATURE_LEVEL: u16 = 6;

/// The oldest feature level at which this build applies the commands of clients. An empty state has
/// level 1, and the first command of a new cluster raises it.
pub const OLDEST_LEVEL: u16 = 3;

/// The level of release 0.3.1. From this level on, the realms apply stricter limits to commands.
pub const LIMITS_LEVEL: u16 = 4;

/// The level of release 0.4.0. It adds the plain put, range tombstones, `WorkLimits`, lease
/// renewals without the log, and commands that free a large last revision and that drop lost keys.
pub const STORAGE_LEVEL: u16 = 5;

/// The level of release 0.4.1. It corrects the outcomes of some commands;
/// `decisions/feature-levels.md` lists them.
pub const LOCKS_LEVEL: u16 = 6;

/// The newest feature level that this build reports to the other members as supported.
pub const ADVERTISED_LEVEL: u16 =
    if cfg!(feature = "next") { TEST_FEATURE_LEVEL } else { FEATURE_LEVEL };

/// An unreleased feature level, used to test upgrades.
pub const TEST_FEATURE_LEVEL: u16 = FEATURE_LEVEL + 1;
