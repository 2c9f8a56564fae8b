//! Assigns checks to servers. Every replica derives the same assignment from the set of live servers. A probe result counts only
//! if its server owns the check at that point in the log, so late results are harmless.

use quorate_base::sum::hash128;

use super::records::{CRITICAL, Check};
use super::tables::{Place, key};
use super::work::Done;
use super::{Catalog, HOST, SERVERS, State};

/// A server, by its node's name.
type Server<'a> = &'a str;

impl State {
    /// The live servers.
    pub fn servers(&self) -> Vec<Server<'_>> {
        let all = self.instances(SERVERS).map(|(node, _)| node.name);
        all.filter(|node| self.server_timer(node).is_some()).collect()
    }
}

/// The owners of a check: the server on its node, or else one chosen by rendezvous hashing. In the latter case `serfHealth` has
/// two owners.
pub fn owners<'a>(servers: &[Server<'a>], node: &str, check: &str) -> [Option<Server<'a>>; 2] {
    if let Some(own) = servers.iter().find(|server| server.eq_ignore_ascii_case(node)) {
        return [Some(own), None];
    }
    let weight = |server: &&Server<'_>| hash128(&key(&[server, node, check]));
    let first = servers.iter().max_by_key(weight).copied();
    let others = servers.iter().filter(|server| Some(**server) != first && check == HOST);
    [first, others.max_by_key(weight).copied()]
}

impl Catalog {
    pub(super) fn take_finding(&mut self, by: &str, node: &str, found: Check<'_>) -> Done {
        let owners = owners(&self.state.servers(), node, found.id).map(|owner| owner.map(str::to_owned));
        let record = self.state.table(Place::Checks).get(&key(&[node, found.id])).map(<[u8]>::to_vec);
        let old = record.as_deref().and_then(Check::open).filter(|old| !old.probe.is_empty());
        let Some(old) = old.filter(|_| owners.iter().flatten().any(|owner| owner == by)) else {
            return Ok(false);
        };
        if old.id == HOST {
            if found.status == CRITICAL {
                self.state.put(Place::Doubts, &key(&[node, by]), &[]);
                self.work.changed = true;
                let doubts = |owner: &String| self.state.table(Place::Doubts).contains(&key(&[node, owner]));
                if !owners.iter().flatten().all(doubts) {
                    return Ok(false);
                }
            } else {
                self.trust(node);
            }
        }
        self.put_check(node, Check { status: found.status, output: found.output, ..old })?;
        Ok(true)
    }

    /// Clears the reports that a host is unreachable, after it has responded or been deleted.
    pub(super) fn trust(&mut self, node: &str) {
        while let Some(doubt) = self.first_below(Place::Doubts, &key(&[node, ""])) {
            self.state.table_mut(Place::Doubts).remove(&doubt);
            self.work.changed = true;
        }
    }
}
