//! Consul's DNS interface to the catalog, over UDP and TCP. DNS and the HTTP API are separate
//! doors. Start with [`Dns`].
//!
//! | module | purpose |
//! |---|---|
//! | `types` | configuration, lookups and their results |
//! | `names` | parses a name into a lookup |
//! | `question` | parses and validates a query |
//! | `resolver` | runs a lookup on the catalog |
//! | `cache` | keeps the records that lookups have built |
//! | `lookups` | decides how a query is answered, on an event loop or on a worker |
//! | `message`, `answer` | encode a response and choose its records |
//! | `recursors` | forwards queries for other domains |
//! | `remote` | resolves names in other datacenters |
//! | `rate` | limits responses for each network |
//! | `session` | the state of a TCP connection |
//! | `door` | receives queries and sends responses |
//! | `server` | the settings |

mod accounts;
pub mod answer;
mod cache;
mod door;
mod lookups;
mod message;
mod names;
pub mod question;
mod rate;
mod recursors;
mod remote;
pub mod resolver;
mod server;
mod session;
mod types;

pub use cache::Slot;
pub use door::Dns;
pub use names::KINDS;
pub use question::{InvalidQuery, Question};
pub use server::{Args, Server};
pub use session::{LISTENER, Session};
pub use types::{Config, Host, Instance, Lookup, LookupResult};
