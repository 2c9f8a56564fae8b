//! Counts the calls, responses and events of a permission search, to show what it has covered.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Result, bail};

use super::connection::{CloseMode, Connection};
use super::protocols::Protocol;
use super::roles::Role;

/// The counts for one protocol and role.
#[derive(Debug, Default, PartialEq)]
struct Row {
    call_names: BTreeSet<String>,
    sent_calls: usize,
    accepted: u64,
    rejected: u64,
    connections: u64,
    /// The connections that the client closed without waiting for its responses.
    aborts: u64,
}

#[derive(Debug, Default, PartialEq)]
pub struct Coverage {
    /// The names of all calls of each protocol. The search must send each of them at least once.
    pub all_calls: BTreeMap<Protocol, BTreeSet<String>>,
    rows: BTreeMap<(Protocol, Role), Row>,
    pub retries: u64,
    pub restarts: u64,
    pub revocations: u64,
    pub comparisons: u64,
    pub protected_objects: usize,
    pub expiries: u64,
}

impl Coverage {
    pub fn record(&mut self, connection: Connection) {
        let row = self.rows.entry((connection.plan.protocol, connection.plan.role)).or_default();
        row.sent_calls += connection.calls.len();
        row.accepted += connection.response_counts().accepted;
        row.rejected += connection.response_counts().rejected;
        row.connections += 1;
        row.aborts += u64::from(matches!(
            connection.close_mode,
            CloseMode::MidRequest | CloseMode::AfterDelay(_)
        ));
        row.call_names.extend(connection.calls);
    }

    /// Fails unless every call has been sent.
    pub fn check(&self) -> Result<()> {
        for (protocol, call_names) in &self.all_calls {
            let rows = self.rows.iter().filter(|((row_protocol, _), _)| row_protocol == protocol);
            if let Some(name) = call_names
                .iter()
                .find(|name| !rows.clone().any(|(_, row)| row.call_names.contains(*name)))
            {
                bail!("no {protocol:?} client has sent {name}; check its generator");
            }
        }
        Ok(())
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "protocol client         calls      sent  accepted  rejected connections   aborted"
        )?;
        for (
            (protocol, role),
            Row { call_names, sent_calls, accepted, rejected, connections, aborts },
        ) in &self.rows
        {
            let calls = format!("{}/{}", call_names.len(), self.all_calls[protocol].len());
            let [protocol, role] =
                [format!("{protocol:?}"), format!("{role:?}")].map(|name| name.to_lowercase());
            writeln!(
                f,
                "{protocol:9}{role:10}{calls:>10}{sent_calls:10}{accepted:10}{rejected:10}\
                 {connections:12}{aborts:10}"
            )?;
        }
        let Coverage {
            retries,
            restarts,
            revocations,
            comparisons,
            protected_objects,
            expiries,
            ..
        } = self;
        write!(
            f,
            "{retries} retries at another member, {restarts} restarts, {revocations} revocations, \
             {comparisons} comparisons of {protected_objects} protected objects, {expiries} \
             expiries on time"
        )
    }
}
