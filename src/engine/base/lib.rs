//! The types that all crates of quorate share: ids, time, checksums, aligned memory and seeded
//! random numbers.
//!
//! Start with [`Index`] and [`Epoch`], which identify a batch in the log, and [`Nanos`], the time
//! that callers pass in. [`Membership`] lists the members of a cluster. [`ports`] defines the
//! network and disk interfaces, which the server implements with system calls and the simulator
//! with virtual devices.

mod block;
mod build;
mod change;
pub mod channel;
pub mod checksum;
mod duration;
mod identity;
mod ids;
pub mod keys;
mod local_path;
mod members;
pub mod meter;
pub mod permissions;
pub mod ports;
mod prefix;
mod rng;
mod send_buffer;
pub mod tar;
pub mod work;

pub use block::{Block, BlockMut, PAGE};
pub use build::Build;
pub use change::{ChangeOutcome, MemberChange, MemberInfo};
pub use duration::{InvalidDuration, parse_duration, parse_duration_or_zero};
pub use identity::Identity;
pub use ids::{
    BootCount, Chain, ClusterId, ConnId, Epoch, Fingerprint, Incarnation, Index, MemberId, Nanos,
    NodeId, Origin,
};
pub use local_path::{UrlAsPath, local_path};
pub use members::{MEMBERS_MAX, Member, Membership, Plan, Role, STEPS_MAX, Step, host_of};
pub use permissions::{ANYBODY, Permission, Permissions};
pub use prefix::{prefix_end, prefix_range_end};
pub use rng::Rng;
pub use send_buffer::{SendBuffer, SharedBytes};
