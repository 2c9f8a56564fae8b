//! Counts what a search has covered.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::connection::{Connection, Ending};
use super::fixture::Role;
use super::protocols::Protocol;

#[derive(Debug, Default, PartialEq)]
struct Row {
    names: BTreeSet<String>,
    sent: usize,
    accepted: u64,
    refused: u64,
    connections: u64,
    hang_ups: u64,
}

#[derive(Debug, Default, PartialEq)]
pub struct Coverage {
    /// The names of all calls.
    pub known: BTreeMap<Protocol, BTreeSet<String>>,
    rows: BTreeMap<(Protocol, Role), Row>,
    pub retries: u64,
    pub restarts: u64,
    pub comparisons: u64,
    pub protected: usize,
    pub expiries: u64,
}

impl Coverage {
    pub fn count(&mut self, connection: Connection) {
        let row = self.rows.entry((connection.plan.protocol, connection.plan.role)).or_default();
        row.sent += connection.calls.len();
        row.accepted += connection.answers().accepted;
        row.refused += connection.answers().refused;
        row.connections += 1;
        row.hang_ups += u64::from(matches!(connection.ending, Ending::Cut | Ending::HangUp(_)));
        row.names.extend(connection.calls);
    }

    /// Fails unless every call has been sent.
    pub fn check(&self) -> Result<(), String> {
        for (protocol, names) in &self.known {
            let is_sent = |name| {
                self.rows.iter().any(|((of, _), row)| of == protocol && row.names.contains::<String>(name))
            };
            if let Some(name) = names.iter().find(|&name| !is_sent(name)) {
                return Err(format!("no {protocol:?} client has sent {name}; check its generator"));
            }
        }
        Ok(())
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "protocol client         calls      sent  accepted   refused connections  hang-ups")?;
        for ((protocol, role), Row { names, sent, accepted, refused, connections, hang_ups }) in &self.rows {
            let calls = format!("{}/{}", names.len(), self.known[protocol].len());
            let [protocol, role] =
                [format!("{protocol:?}"), format!("{role:?}")].map(|name| name.to_lowercase());
            writeln!(
                f,
                "{protocol:9}{role:10}{calls:>10}{sent:10}{accepted:10}{refused:10}{connections:12}{hang_ups:10}"
            )?;
        }
        let Coverage { retries, restarts, comparisons, protected, expiries, .. } = self;
        write!(
            f,
            "{retries} retries at another member, {restarts} restarts, {comparisons} comparisons of {protected} protected \
             objects, {expiries} expiries on time"
        )
    }
}
