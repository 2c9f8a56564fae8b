//! Policies, roles, tokens, auth methods and binding rules. "Grant" is the common term for all of them.

use std::ops::Bound;

use quorate_base::Nanos;

use super::fields::{Fields, PutFields};
use super::ops::{Found, Verb};
use super::records::{Grant, Id};
use super::tables::{KEY_MAX, Place};
use super::topics::Topic;
use super::work::Done;
use super::{Catalog, State};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    Policy,
    Role,
    Token,
    /// An auth method. Like the next kind, it needs `LOGIN_LEVEL` and confers no permissions.
    Method,
    /// A binding rule. Its name is its id as text.
    Binding,
}

/// The feature level that adds auth methods, binding rules, and the verb `CheckIndex` on grants.
pub const LOGIN_LEVEL: u16 = 3;

impl Kind {
    pub const ALL: [Kind; 5] = [Kind::Policy, Kind::Role, Kind::Token, Kind::Method, Kind::Binding];

    pub(super) fn take(fields: &mut Fields<'_>) -> Option<Kind> {
        Kind::ALL.get(usize::from(fields.byte()?)).copied()
    }
}

/// The permitted lifetime of an expiring token, in milliseconds.
const SPAN: std::ops::RangeInclusive<u64> = 60_000..=86_400_000;

fn place(kind: Kind, name: &[u8]) -> Vec<u8> {
    [&[kind as u8], name].concat()
}

impl State {
    pub fn grant(&self, kind: Kind, id: &Id) -> Option<Grant<'_>> {
        self.table(Place::Grants).get(&place(kind, id)).and_then(Grant::open)
    }

    /// Finds a token by its secret, or a policy or role by its name.
    pub fn grant_named(&self, kind: Kind, name: &str) -> Option<Id> {
        self.table(Place::GrantNames).get(&place(kind, name.as_bytes()))?.try_into().ok()
    }

    /// All grants of one kind, ordered by id.
    pub fn grants(&self, kind: Kind) -> impl Iterator<Item = (Id, Grant<'_>)> {
        let all = self.table(Place::Grants).ascend(Bound::Included(&[kind as u8]));
        all.map(|(key, record)| (key.to_vec(), record))
            .take_while(move |(key, _)| key[0] == kind as u8)
            .filter_map(|(key, record)| Some((key[1..].try_into().ok()?, Grant::open(record)?)))
    }

    /// See `Found::Grant`.
    pub fn names_in(&self, grant: &Grant<'_>) -> Vec<u8> {
        let mut names = Vec::new();
        let policies = grant.all_policies().map(|id| (Kind::Policy, id));
        for (kind, id) in policies.chain(grant.all_roles().map(|id| (Kind::Role, id))) {
            names.put_text(self.grant(kind, id).map_or("", |found| found.name));
        }
        names
    }

    /// The token whose id starts with `half`.
    pub(super) fn token_from(&self, half: &[u8; 8]) -> Option<(Id, Grant<'_>)> {
        let start = place(Kind::Token, half);
        let (found, record) = self.table(Place::Grants).first_from(&start)?;
        let id = found.starts_with(&start).then(|| found.to_vec())?[1..].try_into().ok()?;
        Some((id, Grant::open(record)?))
    }

    /// Whether a session or token shares the first half of this id, which identifies its timer.
    pub(super) fn has_half(&self, id: &Id) -> bool {
        let half = id.first_chunk().expect("an id has 16 bytes");
        let session = self.table(Place::Sessions).first_from(half);
        session.is_some_and(|(found, _)| found.starts_with(half)) || self.token_from(half).is_some()
    }
}

impl Catalog {
    pub(super) fn on_grant(&mut self, verb: Verb, kind: Kind, id: Id, asked: Grant<'_>) -> Done {
        let record = self.state.table(Place::Grants).get(&place(kind, &id)).map(<[u8]>::to_vec);
        let old = record.as_deref().and_then(Grant::open);
        let holder = self.state.grant_named(kind, asked.name);
        let (index, now, wall) = (self.work.index, self.work.now.0, self.work.wall_ms);
        let new = match (verb, old) {
            (Verb::Delete, _) => {
                self.drop_grant(kind, &id);
                return Ok(true);
            }
            // The request was planned on this version of the grant or, without an id, of all grants.
            (Verb::CheckIndex, _) => {
                let found = if id == [0; 16] {
                    Some(self.state.changed(Topic::Grants))
                } else {
                    old.map(|old| old.modify)
                };
                return match found == Some(asked.modify) {
                    true => Ok(true),
                    false => Err("a concurrent request has changed the ACLs; try again".into()),
                };
            }
            (Verb::Cas, None) if holder.is_none() && asked.name.len() <= KEY_MAX => {
                let (ends, span) = match (asked.ends, asked.span / 1_000_000) {
                    (0, 0) => (0, 0),
                    (0, span) => (wall + span, span),
                    (ends, _) => (ends, ends.saturating_sub(wall)),
                };
                if ends > 0 && !SPAN.contains(&span) {
                    let bound = if span < *SPAN.start() { "less than 1m0s" } else { "more than 24h0m0s" };
                    let was = span as f64 / 1000.0;
                    return Err(format!("ExpirationTime cannot be {bound} in the future (was {was}s)"));
                }
                if ends > 0 && self.state.has_half(&id) {
                    return Ok(false);
                }
                Grant { create: index, made: wall, ends, span: span * 1_000_000, since: now, ..asked }
            }
            (Verb::Set, Some(old)) if kind == Kind::Token || holder.is_none_or(|holder| holder == id) => {
                let Grant { create, made, ends, span, since, .. } = old;
                let name = if kind == Kind::Token { old.name } else { asked.name };
                Grant { name, create, made, ends, span, since, ..asked }
            }
            _ => return Ok(false),
        };
        if old.is_none_or(|old| !old.says_the_same(&new)) {
            let new = Grant { modify: index, ..new };
            let mut record = Vec::new();
            new.write(&mut record);
            self.state.put(Place::Grants, &place(kind, &id), &record);
            let names = self.state.table_mut(Place::GrantNames);
            if let Some(old) = old {
                names.remove(&place(kind, old.name.as_bytes()));
            } else if new.span > 0 {
                self.work.timers.push((id, Nanos(new.span)));
            }
            self.state.put(Place::GrantNames, &place(kind, new.name.as_bytes()), &id);
            self.change(Topic::Grants);
        }
        if let Some(grant) = self.state.grant(kind, &id) {
            let names = self.state.names_in(&grant);
            Found::Grant(kind, id, grant, &names).write(&mut self.work.found);
        }
        Ok(true)
    }

    /// Deletes a grant. Links to it remain, but confer no permissions.
    pub(super) fn drop_grant(&mut self, kind: Kind, id: &Id) {
        let Some(old) = self.state.grant(kind, id) else { return };
        let name = place(kind, old.name.as_bytes());
        if old.span > 0 {
            self.work.timers.push((*id, Nanos(0)));
        }
        self.state.table_mut(Place::GrantNames).remove(&name);
        self.state.table_mut(Place::Grants).remove(&place(kind, id));
        self.change(Topic::Grants);
    }

    pub(super) fn bootstrap(&mut self, last: u64, id: Id, token: Grant<'_>) -> Done {
        let at = self.state.changed(Topic::Bootstrap);
        if at != last {
            return Err(format!("Permission denied: ACL bootstrap no longer allowed (reset index: {at})"));
        }
        let done = self.on_grant(Verb::Cas, Kind::Token, id, token)?;
        if done {
            self.change(Topic::Bootstrap);
        }
        Ok(done)
    }
}
