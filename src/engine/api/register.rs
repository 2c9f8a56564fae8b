//! The register realm, with which the engine's tests and the simulator check the log.
//!
//! Only the feature `testing` provides its commands. But its empty table is part of every digest
//! and checkpoint that a release of quorate has written, so [`spec`] always provides that table.

#[cfg(not(any(test, feature = "testing")))]
mod placeholder;
#[cfg(any(test, feature = "testing"))]
mod registers;

#[cfg(not(any(test, feature = "testing")))]
pub use placeholder::spec;
use quorate_tables::RealmId;
#[cfg(any(test, feature = "testing"))]
pub use registers::*;

const ID: RealmId = RealmId(15);
