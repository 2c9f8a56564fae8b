//! Codecs that several doors, the tools and loadgen share: bytes taken apart and put together, free of I/O.

pub mod chunks;
pub mod client;
pub mod filter;
pub mod gzip;
pub mod hcl;
pub mod hpack;
pub mod http1;
pub mod http2;
pub mod json;
pub mod msgpack;
pub mod pattern;
pub mod protobuf;
pub mod response;
pub mod server;
mod tables;
pub mod tar;
pub mod websocket;

/// The input violates its protocol or format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub String);
