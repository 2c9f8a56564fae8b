//! Codecs that the doors, the tools and loadgen share. They perform no I/O.
//!
//! [`http1::RequestReader`] shows the common pattern. A `take` function removes one item from the
//! front of a byte slice, or reports that it needs more input. A `put` function appends to a
//! `Vec<u8>`.
//!
//! A function takes a meter if it can cost much more than receiving its input did. The edge charges
//! each received byte, which covers the HTTP/1.1 parser and the plain protobuf readers.
//!
//! | area | modules |
//! |---|---|
//! | HTTP/1.1 | [`http1`] (server side), [`response`] (client side), [`chunks`] |
//! | | [`websocket`], [`gzip`] |
//! | HTTP/2 and gRPC | [`server`], [`client`], [`http2`] (frames), [`hpack`] (headers) |
//! | protocol buffers | [`etcd`] (the messages), [`schema`], [`protobuf`] (field by field) |
//! | | [`json`] (the JSON mapping) |
//! | tokens | `jwt`, with the feature of that name |

pub mod chunks;
pub mod client;
pub mod etcd;
pub mod gzip;
pub mod hpack;
mod hpack_tables;
pub mod http1;
pub mod http2;
pub mod json;
#[cfg(feature = "jwt")]
pub mod jwt;
pub mod protobuf;
pub mod response;
pub mod schema;
pub mod server;
pub mod websocket;

/// The input violates its protocol or format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub String);
