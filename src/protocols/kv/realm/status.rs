//! The values that the doors read for every request, without a query.

use quorate_api::Gauges;
use quorate_api::door::ClusterView;

use super::Kv;

const AUTH_REVISION: usize = 0;
const REVISION: usize = 1;

pub(super) fn publish(kv: &Kv, gauges: &Gauges, is_recovered: bool) {
    if !is_recovered {
        // The node does not know its users and roles yet. The doors must therefore check the
        // permission for each write before it is logged.
        return gauges.set(AUTH_REVISION, u64::MAX);
    }

    gauges.set(AUTH_REVISION, if kv.is_auth_enabled() { kv.auth_revision() } else { 0 });
    gauges.set(REVISION, kv.revision());
}

/// Describes the `kv` realm in this node's applied state.
pub trait KvStatus {
    fn kv_revision(&self) -> u64;

    /// The revision of users and roles, or 0 if authentication is off.
    fn auth_revision(&self) -> u64;

    #[inline]
    fn is_auth_enabled(&self) -> bool {
        self.auth_revision() != 0
    }
}

impl KvStatus for ClusterView {
    #[inline]
    fn kv_revision(&self) -> u64 {
        self.live.gauges(Kv::ID).get(REVISION)
    }

    #[inline]
    fn auth_revision(&self) -> u64 {
        self.live.gauges(Kv::ID).get(AUTH_REVISION)
    }
}
