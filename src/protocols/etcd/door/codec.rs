//! Request parsers and response encoders. They do not depend on session state.

pub mod cluster;
pub mod grpc;
pub mod http1;
pub mod methods;
pub mod probes;
pub mod range;
pub mod records;
pub mod schema;
pub mod v2_request;
pub mod v2_response;
pub mod write;
