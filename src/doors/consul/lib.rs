//! The Consul door: Consul's HTTP API and DNS interface, served from the catalog realm. This crate does no I/O.
//!
//! Start with [`Consul`], which implements `Door` for one edge lane, and with [`routes::ROUTES`], which lists every endpoint with
//! its handler. [`Server`] holds the node's settings, and [`dns`] is a second door on the same catalog. The `README.md` in this
//! directory explains how to add an endpoint and lists the differences from Consul.
//!
//! # The path of a request
//!
//! 1. A [`Session`] parses the bytes into a `Request` and finds its route.
//! 2. If necessary, the session reads the catalog at the requested consistency level. The result is an immutable `State`.
//! 3. `rights::admit` resolves the caller's token into a `Context`, and the session calls the handler.
//! 4. A read handler fills a `Reply` and returns a `Progress`: done, wait for a change, or continue in the next turn. A write
//!    handler fills `Ops` and returns a `Plan`, usually to commit them. Either may fail with `Refused`.
//!
//! # Layers
//!
//! Each module imports only from its own layer and from those below it, and there are no cycles.
//!
//! | layer | modules |
//! |---|---|
//! | doors | `server`, `door`, `dns`; `local`: the registrations of a client agent |
//! | connections | `session` |
//! | work shared by a lane | `lane`, `waits` (blocking queries), `long`, `renewals`, `refreshes`, `probes` (health checks) |
//! | route table | `routes` |
//! | handlers | `kv`, `txn`, `sessions`, `catalog`, `health`, `coordinates`, `events`, `agent`, `operator`, `status` |
//! | | `acl`, `tokens`, `policies`, `identities`, `methods`, `login`, `claims`, `archive`, `absent` |
//! | | `queries`, `execute`, `prepared`, `query_rights`, `query_templates` |
//! | support for handlers | `rights`, `host`, `lists`, `rows` (filters), `definitions` (of checks) |
//! | requests and responses | `request`, `context`, `reply`, `ops`, `progress`, `cursor`, `log_tail` |
//! | basic types | `config`, `datacenters`, `secrets`, `inbox`, `refusal`, `json`, `shapes` (schemas), `records` |

mod absent;
mod acl;
mod agent;
pub mod archive;
mod catalog;
mod claims;
mod config;
mod context;
mod coordinates;
mod cursor;
pub mod datacenters;
mod definitions;
pub mod dns;
mod door;
mod events;
mod execute;
mod health;
mod host;
mod identities;
mod inbox;
mod json;
mod kv;
mod lane;
mod lists;
pub mod local;
mod log_tail;
mod login;
mod long;
mod methods;
mod operator;
mod ops;
mod policies;
mod pool;
mod prepared;
mod probes;
mod progress;
mod queries;
mod query_rights;
mod query_templates;
mod records;
mod refreshes;
mod refusal;
mod renewals;
mod reply;
mod request;
pub mod rights;
pub mod routes;
mod rows;
pub mod secrets;
mod server;
mod session;
mod sessions;
mod shapes;
mod status;
mod tokens;
mod txn;
mod waits;

pub use config::{Config, VERSION, World};
pub use door::Consul;
pub use host::usual_name;
pub use quorate_realms::catalog::LEVEL;
pub use server::{Args, IN_TLS, LISTENER, Server};
pub use session::Session;
