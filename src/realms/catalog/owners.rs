//! Which server looks after which checks: all replicas come to the same, from the servers that live. So what a server has found
//! of a check counts only if it is that one's at this point of the log, however late the news comes.

use quorate_base::sum::hash128;

use super::records::{CRITICAL, Check};
use super::tables::{Place, key};
use super::work::Done;
use super::{Catalog, HOST, SERVERS, State};

/// A server, by its node's name.
type Server<'a> = &'a str;

impl State {
    /// Those that live.
    pub fn servers(&self) -> Vec<Server<'_>> {
        let all = self.instances(SERVERS).map(|(node, _)| node.name);
        all.filter(|node| self.server_timer(node).is_some()).collect()
    }
}

/// Who looks after this check: the server on whose host it is, or else the one whose turn it is. Whether a host answers, two see.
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
                self.state.table_mut(Place::Doubts).put(&key(&[node, by]), &[]);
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

    /// Its host has answered, or is none any more.
    pub(super) fn trust(&mut self, node: &str) {
        while let Some(doubt) = self.first_below(Place::Doubts, &key(&[node, ""])) {
            self.state.table_mut(Place::Doubts).remove(&doubt);
            self.work.changed = true;
        }
    }
}
