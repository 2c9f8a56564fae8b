//! The etcd door: etcd's gRPC services and HTTP endpoints, on the same keys as the native door. It performs no I/O.
//!
//! Begin with [`Etcd`], the door on one edge lane, and its implementation of `Door` in `door.rs`. [`Server`] creates one `Etcd`
//! for each lane, and every connection has a [`Session`]. `README.md` lists the differences from etcd.
//!
//! A module uses only modules that are listed after it:
//!
//! | module | purpose |
//! |---|---|
//! | `server` | settings, and the state that all lanes share |
//! | `door`, `events` | route the events of a lane and of a session |
//! | `moving` | passes requests to the mover while etcd leads |
//! | `gateway` | plain HTTP requests: JSON calls, probes and metrics |
//! | `lifecycle` | takes a call from its headers to its complete messages |
//! | `services` | executes requests and builds their responses |
//! | `respond` | writes responses as gRPC or plain HTTP |
//! | `state` | the state of a lane, a connection and a call |
//! | `passwords`, `metrics` | the password thread's queue, and the counters |
//! | `realm` | sends writes and queries to the realms |
//! | `codec` | parses requests and encodes responses |
//! | `config`, `jwt` | configuration, constants and JSON Web Tokens |
//!
//! For example, a `Put` passes through `Session::on_bytes`, `on_request`, `on_message` and `execute`, which proposes the write.
//! Once the write is applied, `on_outcome` calls `on_reply`, which sends the response.

mod codec;
mod config;
mod door;
mod events;
mod gateway;
mod jwt;
mod lifecycle;
pub mod metrics;
mod moving;
mod passwords;
mod realm;
mod respond;
mod server;
mod services;
mod state;

pub use codec::grpc::Refusal;
pub use codec::records::member_id;
pub use codec::write::command;
pub use codec::{calls, schema};
pub use config::{CALLS, CALLS_CLEAR, Config, LEVEL, PAGES, PAGES_CLEAR, VERSION};
pub use jwt::{Jwt, Options as TokenOptions};
pub use passwords::{Page, Passwords};
pub use server::{Args, History, Server};
pub use services::maintain::hash_slice;
pub use state::lane::Etcd;
pub use state::session::Session;
