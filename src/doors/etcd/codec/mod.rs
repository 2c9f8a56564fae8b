//! Parsers and encoders of requests and responses. They know nothing of sessions.

pub mod calls;
pub mod cluster;
pub mod grpc;
pub mod http1;
pub mod probes;
pub mod range;
pub mod records;
pub mod schema;
pub mod v2_request;
pub mod v2_response;
pub mod write;
