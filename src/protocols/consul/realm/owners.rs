//! Assigns checks to servers. Every replica derives the same assignment from the set of live
//! servers. A probe result counts only if its server owns the check at that point in the log, so
//! late results are harmless.

use quorate_base::checksum::hash128;
use quorate_tables::access::AlwaysOk;

use super::SERF_CHECK_ID;
use super::execution::{Executor, OpOutcome};
use super::records::{CRITICAL, Check};
use super::tables::{TableId, key};

/// The node name of a server.
type Server<'a> = &'a str;

/// Returns the servers that probe a check. If a server runs on the check's node, it is the only
/// owner. Otherwise rendezvous hashing chooses one owner, or two for `serfHealth`. Unused entries
/// are `None`.
pub fn owners<'a>(servers: &[Server<'a>], node: &str, check: &str) -> [Option<Server<'a>>; 2] {
    if let Some(local_server) = servers.iter().find(|server| server.eq_ignore_ascii_case(node)) {
        return [Some(local_server), None];
    }
    let server_weight = |server: &&Server<'_>| hash128(&key(&[server, node, check]));
    let first_owner = servers.iter().max_by_key(server_weight).copied();
    let other_servers =
        servers.iter().filter(|server| Some(**server) != first_owner && check == SERF_CHECK_ID);
    [first_owner, other_servers.max_by_key(server_weight).copied()]
}

impl Executor<'_> {
    pub(super) fn apply_probe_result(
        &mut self,
        server: &str,
        node: &str,
        result: Check<'_>,
    ) -> OpOutcome {
        let servers = self.state.read().servers().always_ok();
        let owners = owners(&servers, node, result.id).map(|owner| owner.map(str::to_owned));
        let record = self.state.copy_check(node, result.id);
        let old_check =
            record.as_deref().and_then(Check::open).filter(|old_check| !old_check.probe.is_empty());
        let Some(old_check) =
            old_check.filter(|_| owners.iter().flatten().any(|owner| owner == server))
        else {
            return Ok(false);
        };
        // A host becomes critical only when all owners of its check have reported it as
        // unreachable.
        if old_check.id == SERF_CHECK_ID {
            if result.status == CRITICAL {
                self.state.put(TableId::Suspicions, &key(&[node, server]), &[]);
                self.execution.has_changed = true;
                let has_reported = |owner: &String| {
                    self.state.table(TableId::Suspicions).contains(&key(&[node, owner]), self.meter)
                };
                if !owners.iter().flatten().all(has_reported) {
                    return Ok(false);
                }
            } else {
                self.clear_suspicions(node);
            }
        }
        self.put_check(node, Check { status: result.status, output: result.output, ..old_check })?;
        Ok(true)
    }

    /// Clears the reports that a host is unreachable, after it has responded or been deleted.
    pub(super) fn clear_suspicions(&mut self, node: &str) {
        while let Some(suspicion) =
            self.state.read().first_key_with_prefix(TableId::Suspicions, &key(&[node, ""]))
        {
            self.state.remove(TableId::Suspicions, &suspicion);
            self.execution.has_changed = true;
        }
    }
}
