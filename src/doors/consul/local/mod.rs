//! The part of a client agent that does no I/O. [`Registry`] holds the services and checks of the agent's host, schedules their
//! probes, and computes the calls that make the catalog agree with it. The root crate has the agent's sockets and threads.

mod change;
mod depth;
mod registry;

pub use change::Change;
pub use depth::without_deep_values;
pub use registry::{Call, Registry};

pub use crate::agent::read_token;
pub use crate::refusal::{NO_LEADER, Refused};
pub use crate::request::{ADMIN_TOKEN, AGENT, is_cross_site, origin_form, token};
pub use crate::session::{BODY_MAX, CROSS_SITE};
