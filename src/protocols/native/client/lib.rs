//! The native client of quorate, with zero-copy reads. The result of a read is an
//! [rkyv](https://rkyv.org) archive. The client validates it, and lends it to you straight from its
//! receive buffer:
//!
//! ```no_run
//! use quorate_client::{ArchivedKv, Client, Config};
//!
//! let mut client = Client::connect(Config::new(["127.0.0.1:7411"]))?;
//! client.put(b"greeting", b"hello")?;
//! let kv: &ArchivedKv = client.get_ref(b"greeting")?.expect("it was just written");
//! // No copy and no allocation. `kv` is valid until the next call.
//! assert_eq!(kv.value.as_slice(), b"hello");
//! # Ok::<(), quorate_client::Error>(())
//! ```
//!
//! [`Client::range_ref`] and [`Pipe::finish_ref`] do the same for ranges and pipelined reads.
//! [`Client::get`] and the calls of [`AsyncClient`] return owned values.
//!
//! [`Client`] offers one call per operation. It is built on [`Pipe`], which pipelines requests:
//! `start_*` sends a request and `finish` waits for its response. Both move to another server if
//! theirs fails, vanishes or loses its peers. They then resume their watches, and retry pending
//! requests where that is safe. Reads are always retried, and writes only within an exactly-once
//! session. Outside a session, such a write fails with [`Error::Unknown`], because it may have been
//! applied.
//!
//! [`Client::keep_lease`], [`Client::lock`] and [`Client::election`] offer leases that renew
//! themselves, locks with fencing tokens, and elections. The project's guide for application
//! developers (`docs/applications.md`) explains what they guarantee.
//!
//! To send many requests without waiting for each response:
//!
//! ```no_run
//! use quorate_client::{Config, Op, Pipe, Put, Session};
//!
//! let mut pipe = Pipe::connect(Config::new(["127.0.0.1:7411"]).exactly_once(Session::default()))?;
//! let mut requests = Vec::new();
//! for n in 0..1000 {
//!     let key = format!("key-{n}").into_bytes();
//!     let put = Put { key, value: b"value".to_vec(), ..Put::default() };
//!     requests.push(pipe.start_write(&[Op::Put(put)])?);
//! }
//! for request in requests {
//!     pipe.finish(request)?;
//! }
//! # Ok::<(), quorate_client::Error>(())
//! ```
//!
//! The async client works with any executor:
//!
//! ```no_run
//! use quorate_client::{AsyncClient, Config, HistoryQuery};
//!
//! # async fn example() -> Result<(), quorate_client::Error> {
//! let client = AsyncClient::connect(Config::new(["127.0.0.1:7411"])).await?;
//! let query = HistoryQuery { key: b"greeting".to_vec(), ..HistoryQuery::default() };
//! let mut watch = client.watch(query).await?;
//! let revision = client.put(b"greeting", b"hello").await?;
//! assert_eq!(watch.changes().await?.revision, revision);
//! # Ok(())
//! # }
//! ```
//!
//! The operations are those of [`quorate_frames::ops`]. Revisions, ranges, transactions, leases
//! and watches have the same meaning as in etcd.

#[macro_use]
mod calls;

mod asynchronous;
mod background;
mod blocking;
mod config;
mod connection;
mod election;
mod error;
mod lease;
mod lock;
mod pipe;
mod recipes;
pub mod responses;
mod watch;
mod worker;

pub use asynchronous::{AsyncClient, AsyncWatch};
pub use blocking::Client;
pub use blocking::recipes::{Election, KeptLease, Leadership, Lock, Observer};
pub use config::{Config, Session, Tls};
pub use election::{AsyncElection, AsyncLeadership, AsyncObserver};
pub use error::{Error, Loss};
pub use lease::AsyncKeptLease;
pub use lock::AsyncLock;
pub use pipe::{Completion, Pipe, RequestId};
pub use quorate_frames::found::{ArchivedFound, ArchivedKv};
pub use quorate_frames::ops::{
    Compare, CompareOp, Delete, Grant, HistoryQuery, Node, Op, Put, Query, Range, Sort, Step,
    Target, Txn, flag,
};
pub use quorate_frames::reply::Status;
pub use quorate_tls::TlsError;
pub use responses::{Deleted, Kv, Lease, Outcome, Ranged, Totals};
pub use watch::{Change, Changes, WatchId};

/// Compiles the example in the project's README.md.
#[cfg(doctest)]
#[doc = include_str!("../../../../README.md")]
struct Readme;
