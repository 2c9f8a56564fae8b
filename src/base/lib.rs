//! The types that all modules use: ids, time, checksums, aligned memory, seeded random numbers.

mod block;
mod build;
mod change;
pub mod date;
pub mod der;
mod identity;
mod ids;
pub mod keys;
mod members;
pub mod planted;
pub mod ports;
pub mod rights;
mod rng;
mod span;
pub mod sum;
pub mod work;

pub use block::{Block, BlockMut, PAGE};
pub use build::Build;
pub use change::{MemberChange, Seat, Verdict};
pub use date::date;
pub use identity::Identity;
pub use ids::{
    BootCount, Chain, ClusterId, ConnId, Epoch, Fingerprint, Incarnation, Index, MemberId, Nanos, NodeId,
    Origin,
};
pub use members::{MEMBERS_MAX, Member, Membership, Plan, Role, STEPS_MAX, Step, host_of};
pub use rights::{ANYBODY, Right, Rights};
pub use rng::Rng;
pub use span::{span, span_or_none};
