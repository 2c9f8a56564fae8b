//! The two ends of a delta transfer. The sender reads one of its checkpoints, and the receiver
//! writes a new checkpoint.

mod receiver;
mod senders;

use quorate_base::Nanos;
pub use receiver::Receiver;
pub use senders::Senders;

/// A transfer is aborted after the peer has been silent for this long.
const IDLE_TIMEOUT: Nanos = Nanos(30_000_000_000);
