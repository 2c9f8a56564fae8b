//! Agreement: who leads, what is in the log, what is committed. Uses no clocks, sockets, disks, threads or
//! randomness of its own.
//!
//! `Replica` takes in messages (`on_message`), the store's answers (`on_durable`, `on_marked`, ...), links
//! (`on_link_up`, `on_link_down`), time (`on_tick`, at `deadline` at the latest) and proposals (`propose`,
//! `read`), and returns `Effect`s, which the caller carries out in order.
//!
//! Safety rests on two durable numbers: `promised`, which is raised and flushed before any answer to a
//! candidate, and `history`, the epoch of the last batch in the log. Elections compare (history, last index).

mod admission;
mod bytes;
mod core;
mod counts;
mod durable;
mod election;
mod follower;
mod hello;
mod impasse;
mod incarnations;
mod install;
mod invariants;
mod keys;
mod leader;
mod lease;
pub mod log;
mod lost;
mod member;
mod msg;
mod options;
mod peer;
mod plan;
mod reads;
mod room;
#[cfg(test)]
mod tests;
mod view;
mod word;

pub use counts::Counts;
pub use hello::{HELLO_MAX, Hello, Signed};
pub use incarnations::Standing;
pub use install::PART;
pub use leader::Refusal;
pub use member::CONFIG_KIND;
pub use msg::{Append, FRAME_MAX, LastEntry, LogPoint, Msg, Vote};
pub use options::{Found, Options, Timing};
pub use peer::Met;
pub use plan::Progress;
pub use word::{Copied, Word};

pub use self::core::{Effect, Replica};
