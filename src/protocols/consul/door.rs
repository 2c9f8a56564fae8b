//! The Consul door: Consul's HTTP API, served from the catalog realm.
//!
//! Start with [`Consul`], which implements `Door` for one edge, and with [`routes::ROUTES`], which
//! lists every endpoint with its handler. [`Server`] holds the node's settings. The crate's
//! `README.md` explains how to add an endpoint.
//!
//! # The path of a request
//!
//! 1. A [`Session`] parses the bytes into a `Request` and finds its route.
//! 2. If necessary, the session reads the catalog at the requested consistency level. The result is
//!    an immutable `State`.
//! 3. `permissions::authorize` resolves the caller's token into a `Context`, and the session calls
//!    the handler.
//! 4. A read handler fills a `Reply` and returns a `Progress`: done, wait for a change, or continue
//!    in the next turn. A write handler fills `Ops` and returns a `WritePlan`, usually to commit
//!    them. Either may fail with an `ApiError`. A validation function returns its error as a
//!    `String`. The handler adds a status to that text.
//!
//! # Expensive requests
//!
//! A handler passes the errors of its meter on with `?`. If it has exhausted its turn,
//! `worker::job` runs it again on a worker thread, with the same state. A list continues there with
//! its next record. Handlers therefore must have no side effects before their last fallible step.
//!
//! # Layers
//!
//! Each module imports only from its own layer and from those below it, and there are no cycles.
//!
//! | layer | modules |
//! |---|---|
//! | door | `server`, `consul`; `local`: the registrations of a client agent |
//! | connections | `session` |
//! | work shared by an edge | `edge`, `blocking_queries`, `long_response`, `renewals` |
//! | | `shared_response`, `refreshes`, `probes` (health checks) |
//! | running a handler | `evaluation`, `worker` |
//! | route table | `routes` |
//! | handlers | `kv`, `txn`, `sessions`, `catalog`, `health`, `coordinates`, `events`, `agent` |
//! | | `operator`, `status`, `archive`, `unsupported` |
//! | | `acl`, `tokens`, `policies`, `identities`, `auth_methods`, `login`, `claims` |
//! | | `queries`, `execute`, `prepared`, `query_permissions`, `query_templates` |
//! | support for handlers | `prelude`, `permissions`, `host`, `lists`, `filter_fields` |
//! | | `definitions` (of checks), `instance_health` |
//! | requests and responses | `request`, `context`, `reply`, `ops`, `progress`, `cursor` |
//! | | `log_tail` |
//! | basic types | `config`, `datacenters`, `pool`, `secrets`, `inbox`, `error`, `json`, `schema` |
//! | | `records` |

mod accounts;
mod acl;
mod agent;
pub mod archive;
mod auth_methods;
mod blocking_queries;
mod catalog;
mod claims;
pub(crate) mod config;
mod consul;
mod context;
pub(crate) mod coordinates;
mod cursor;
pub mod datacenters;
mod definitions;
mod edge;
pub(crate) mod error;
mod evaluation;
mod events;
mod execute;
mod filter_fields;
mod health;
mod host;
mod identities;
mod inbox;
pub(crate) mod instance_health;
mod json;
mod kv;
mod lists;
pub mod local;
mod log_tail;
mod login;
mod long_response;
mod operator;
pub(crate) mod ops;
pub mod permissions;
mod policies;
mod pool;
mod prelude;
pub(crate) mod prepared;
mod probes;
mod progress;
mod queries;
mod query_permissions;
mod query_templates;
pub(crate) mod records;
mod refreshes;
mod renewals;
mod reply;
mod request;
pub mod routes;
pub(crate) mod schema;
pub mod secrets;
pub(crate) mod server;
mod session;
mod sessions;
mod shared_response;
mod status;
mod tokens;
mod txn;
mod unsupported;
pub(crate) mod worker;

pub use config::{Config, ProcessHooks, VERSION};
pub use consul::Consul;
pub use host::default_node_name;
pub use server::{Args, LISTENER, Server, TLS_LISTENER};
pub use session::Session;
