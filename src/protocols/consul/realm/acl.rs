//! ACL policies, roles, tokens, auth methods and binding rules. This realm calls any such object a
//! *grant*.

use std::ops::Bound;

use quorate_base::Nanos;
use quorate_tables::access::{Access, AlwaysOk, Cursor};

use super::execution::{Executor, OpOutcome};
use super::fields::{FieldReader, FieldWriter};
use super::ops::{OpResult, Verb};
use super::reader::Reader;
use super::records::{Grant, Id};
use super::tables::{KEY_MAX, TableId};
use super::topics::Topic;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum AclKind {
    Policy,
    Role,
    Token,
    /// An auth method. Like `BindingRule`, it confers no permissions.
    AuthMethod,
    /// A binding rule. Its name is its id as text.
    BindingRule,
}

impl AclKind {
    pub const ALL: [AclKind; 5] =
        [AclKind::Policy, AclKind::Role, AclKind::Token, AclKind::AuthMethod, AclKind::BindingRule];

    pub(super) fn take(fields: &mut FieldReader<'_>) -> Option<AclKind> {
        AclKind::ALL.get(usize::from(fields.byte()?)).copied()
    }
}

/// The shortest and longest permitted lifetime of an expiring token, in milliseconds.
const TOKEN_TTL_RANGE_MS: std::ops::RangeInclusive<u64> = 60_000..=86_400_000;

fn acl_key(kind: AclKind, name: &[u8]) -> Vec<u8> {
    [&[kind as u8], name].concat()
}

impl<'a, A: Access> Reader<'a, A> {
    pub fn grant(self, kind: AclKind, id: &Id) -> Option<Grant<'a>> {
        self.get(TableId::Grants, &acl_key(kind, id)).and_then(Grant::open)
    }

    /// Returns the id of the grant with this kind and name. A token's name is its secret.
    pub fn grant_id_by_name(self, kind: AclKind, name: &str) -> Option<Id> {
        self.get(TableId::GrantNames, &acl_key(kind, name.as_bytes()))?.try_into().ok()
    }

    /// All grants of one kind, ordered by id.
    pub fn grants(
        self,
        kind: AclKind,
    ) -> Result<impl Cursor<Item = (Id, Grant<'a>), Error = A::Error> + use<'a, A>, A::Error> {
        let prefix = [kind as u8];
        let records = self.scan_from(TableId::Grants, prefix.into(), Bound::Included(&prefix))?;
        Ok(records.filter_map_items(|(key, record)| {
            Some((key[1..].try_into().ok()?, Grant::open(record)?))
        }))
    }

    /// Encodes the names of the policies and roles that `grant` links to. See `OpResult::Grant`.
    pub fn linked_names(self, grant: &Grant<'_>) -> Result<Vec<u8>, A::Error> {
        let mut names = Vec::new();
        let policies = grant.policy_ids().map(|id| (AclKind::Policy, id));
        for (kind, id) in policies.chain(grant.role_ids().map(|id| (AclKind::Role, id))) {
            self.access().charge(0)?;
            names.put_text(self.grant(kind, id).map_or("", |linked| linked.name));
        }
        Ok(names)
    }

    /// The token whose id starts with `id_prefix`.
    pub(super) fn token_by_id_prefix(self, id_prefix: &[u8; 8]) -> Option<(Id, Grant<'a>)> {
        let start = acl_key(AclKind::Token, id_prefix);
        let (found_key, record) = self.first_from(TableId::Grants, &start, &start)?;
        let id = found_key[1..].try_into().ok()?;
        Some((id, Grant::open(record)?))
    }

    /// Whether the id of any session or token starts with the same eight bytes as `id`. These bytes
    /// must be unique, because they identify the timer of the session or token.
    pub(super) fn has_id_prefix(self, id: &Id) -> bool {
        let id_prefix = id.first_chunk().expect("an id has 16 bytes");
        self.first_key_with_prefix(TableId::Sessions, id_prefix).is_some()
            || self.token_by_id_prefix(id_prefix).is_some()
    }
}

/// Checks a new grant's lifetime. Returns its wall time of expiry and its TTL in milliseconds, or
/// zeros if it does not expire.
fn expiry_of(requested_grant: &Grant<'_>, wall_ms: u64) -> Result<(u64, u64), String> {
    let (expires_ms, ttl_ms) = match (requested_grant.expires_ms, requested_grant.ttl / 1_000_000) {
        (0, 0) => (0, 0),
        (0, ttl_ms) => (wall_ms + ttl_ms, ttl_ms),
        (expires_ms, _) => (expires_ms, expires_ms.saturating_sub(wall_ms)),
    };
    if expires_ms > 0 && !TOKEN_TTL_RANGE_MS.contains(&ttl_ms) {
        let limit_text = if ttl_ms < *TOKEN_TTL_RANGE_MS.start() {
            "less than 1m0s"
        } else {
            "more than 24h0m0s"
        };
        let ttl_s = ttl_ms as f64 / 1000.0;
        return Err(format!("ExpirationTime cannot be {limit_text} in the future (was {ttl_s}s)"));
    }
    Ok((expires_ms, ttl_ms))
}

impl Executor<'_> {
    pub(super) fn apply_acl_op(
        &mut self,
        verb: Verb,
        kind: AclKind,
        id: Id,
        requested_grant: Grant<'_>,
    ) -> OpOutcome {
        let record = self.state.copy_record(TableId::Grants, &acl_key(kind, &id));
        let old_grant = record.as_deref().and_then(Grant::open);
        let name_owner = self.state.read().grant_id_by_name(kind, requested_grant.name);
        let index = self.execution.index;
        let now = self.execution.now.0;
        let wall_ms = self.execution.wall_ms;

        let new_grant = match (verb, old_grant) {
            (Verb::Delete, _) => {
                self.delete_grant(kind, &id);
                return Ok(true);
            }
            // Check that the grant has not changed since the door prepared the request. With an id
            // of all zeros, check that no grant has changed.
            (Verb::CheckIndex, _) => {
                let current_index = if id == [0; 16] {
                    Some(self.state.topic_index(Topic::Grants))
                } else {
                    old_grant.map(|old_grant| old_grant.modify)
                };
                return match current_index == Some(requested_grant.modify) {
                    true => Ok(true),
                    false => Err("a concurrent request has changed the ACLs; try again".into()),
                };
            }
            (Verb::Cas, None) if name_owner.is_none() && requested_grant.name.len() <= KEY_MAX => {
                let (expires_ms, ttl_ms) = expiry_of(&requested_grant, wall_ms)?;
                if expires_ms > 0 && self.state.read().has_id_prefix(&id) {
                    return Ok(false);
                }
                let ttl = ttl_ms * 1_000_000;
                Grant {
                    create: index,
                    created_ms: wall_ms,
                    expires_ms,
                    ttl,
                    issued_at: now,
                    ..requested_grant
                }
            }
            (Verb::Set, Some(old_grant))
                if kind == AclKind::Token || name_owner.is_none_or(|owner| owner == id) =>
            {
                let Grant { create, created_ms, expires_ms, ttl, issued_at, .. } = old_grant;
                let name =
                    if kind == AclKind::Token { old_grant.name } else { requested_grant.name };
                Grant { name, create, created_ms, expires_ms, ttl, issued_at, ..requested_grant }
            }
            _ => return Ok(false),
        };

        if old_grant.is_none_or(|old_grant| !old_grant.same_content(&new_grant)) {
            self.put_grant(kind, id, old_grant, Grant { modify: index, ..new_grant });
        }
        if let Some(grant) = self.state.read().grant(kind, &id) {
            let names = self.state.read().linked_names(&grant).always_ok();
            OpResult::Grant(kind, id, grant, &names).write(&mut self.execution.results);
        }
        Ok(true)
    }

    fn put_grant(
        &mut self,
        kind: AclKind,
        id: Id,
        old_grant: Option<Grant<'_>>,
        new_grant: Grant<'_>,
    ) {
        self.state.put(TableId::Grants, &acl_key(kind, &id), &new_grant.encode());

        if let Some(old_grant) = old_grant {
            self.state.remove(TableId::GrantNames, &acl_key(kind, old_grant.name.as_bytes()));
        } else if new_grant.ttl > 0 {
            self.execution.timers.push((id, Nanos(new_grant.ttl)));
        }
        self.state.put(TableId::GrantNames, &acl_key(kind, new_grant.name.as_bytes()), &id);
        self.mark_changed(Topic::Grants);
    }

    /// Deletes a grant. Other grants may still link to it, but such links confer no permissions.
    pub(super) fn delete_grant(&mut self, kind: AclKind, id: &Id) {
        let Some(old_grant) = self.state.read().grant(kind, id) else { return };
        let name_key = acl_key(kind, old_grant.name.as_bytes());
        if old_grant.ttl > 0 {
            self.execution.timers.push((*id, Nanos(0)));
        }
        self.state.remove(TableId::GrantNames, &name_key);
        self.state.remove(TableId::Grants, &acl_key(kind, id));
        self.mark_changed(Topic::Grants);
    }

    pub(super) fn bootstrap(&mut self, reset_index: u64, id: Id, token: Grant<'_>) -> OpOutcome {
        self.state.read().check_bootstrap(reset_index)?;
        let succeeded = self.apply_acl_op(Verb::Cas, AclKind::Token, id, token)?;
        if succeeded {
            self.mark_changed(Topic::Bootstrap);
        }
        Ok(succeeded)
    }
}
