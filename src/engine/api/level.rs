//! The feature levels. A level is a version of the commands and of their effects on the state.

/// The newest feature level that this build supports. Raise it whenever a command or its effect on
/// the state changes.
pub const FEATURE_LEVEL: u16 = 7;

/// The level that every member supports. Each leader raises the cluster to it ahead of all other
/// commands, so the doors and the pipeline may use its features without asking.
pub const BASE_LEVEL: u16 = STORAGE_LEVEL;

/// The oldest level at which this build applies the commands of clients. Release 0.4 founds
/// clusters at this level, and serves clients while it waits to raise it. The realms therefore keep
/// the rules of the levels below `BASE_LEVEL` that affect the state.
pub const OLDEST_LEVEL: u16 = 3;

/// From this level on, the realms apply stricter limits to commands.
pub const LIMITS_LEVEL: u16 = 4;

/// The level of release 0.4.0. It adds range tombstones, and changes when a write is rejected for
/// its size.
pub const STORAGE_LEVEL: u16 = 5;

/// The level of release 0.4.1. It corrects the outcomes of some commands;
/// `decisions/feature-levels.md` lists them.
pub const LOCKS_LEVEL: u16 = 6;

/// The level of release 0.5.0. From here on, `WorkLimits` bounds the records and bytes of each
/// `Phase` of a command.
pub const METER_LEVEL: u16 = 7;

/// The newest feature level that this build reports to the other members as supported.
pub const ADVERTISED_LEVEL: u16 =
    if cfg!(feature = "next") { TEST_FEATURE_LEVEL } else { FEATURE_LEVEL };

/// An unreleased feature level, used to test upgrades.
pub const TEST_FEATURE_LEVEL: u16 = FEATURE_LEVEL + 1;
