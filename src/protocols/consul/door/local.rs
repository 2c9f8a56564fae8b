//! The I/O-free part of a client agent. [`Registry`] holds the services and checks of the agent's
//! host, schedules their probes, and computes the calls that synchronize the catalog with them. The
//! agent's sockets and threads are in `quorate-consul-cli`.

mod change;
mod depth;
mod registry;

pub use change::Change;
pub use depth::without_deep_values;
pub use registry::{Call, Registry};

pub use crate::door::agent::parse_token_update;
pub use crate::door::error::{ApiError, NO_LEADER};
pub use crate::door::request::{
    ADMIN_TOKEN_HEADER, AGENT_HEADER, is_cross_site, origin_form, token_from_headers,
};
pub use crate::door::session::{BODY_MAX, CROSS_SITE_ERROR};
