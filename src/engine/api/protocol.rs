//! Protocols, and the list of them that a program registers at run time.
//!
//! A node starts in four steps. [`Protocols`] parses the flags and the configuration file into
//! [`ProtocolArgs`]. Validation turns these into [`ProtocolConfigs`], from which the node opens its
//! [`Servers`]. These create the doors of each edge.

mod erased;
mod interface;
mod list;
mod servers;
mod settings;

pub use interface::Protocol;
pub use list::Protocols;
pub use servers::Servers;
pub use settings::{ProtocolArgs, ProtocolConfigs};
