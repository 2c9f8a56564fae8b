//! The handlers of etcd's services. `dispatch` selects the handler of a gRPC call.

pub mod auth;
pub mod dispatch;
pub mod election;
pub mod lock;
pub mod long_reads;
pub mod maintenance;
pub mod members;
pub mod precheck;
pub mod renewals;
pub mod status;
pub mod v2;
pub mod watch;
