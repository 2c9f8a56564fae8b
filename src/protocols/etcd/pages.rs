//! What the dashboard shows about etcd. `quorate-kv` has the pages of keys and leases.

mod alarms;

pub use alarms::Alarms;
