//! The size limits of users and roles. A command is checked against these limits before it changes
//! anything.

use quorate_api::level::LIMITS_LEVEL;
use quorate_api::{Meter, Rate};
use quorate_frames::reply::Status;
use quorate_tables::TableKey;

use super::{Auth, AuthOp, AuthSnapshot, Permission, record_key, tag};

/// The maximum size of a user's role list or a role's permission list. Each list is one record,
/// which every grant rewrites.
const RECORD_BYTES_MAX: usize = 1 << 20;
/// The maximum number of bytes that the encoding adds to each entry of a role list or permission
/// list.
const ITEM_OVERHEAD_BYTES: usize = 20;
/// A password hash up to this size adds no data, so a full cluster can still change passwords.
const ORDINARY_HASH_BYTES_MAX: usize = 64;

fn check_name(name: &[u8]) -> Result<(), Status> {
    TableKey::new(&record_key(tag::USER, name)).map(drop).map_err(|_| Status::TooLarge)
}

impl AuthSnapshot {
    pub(super) fn check_names(&self) -> Result<(), Status> {
        let users = self.users.iter().map(|user| &user.0);
        let roles = self.roles.iter().map(|role| &role.0);
        users.chain(roles).try_for_each(|name| check_name(name))
    }
}

impl AuthOp {
    /// Whether the command with this payload can make the state larger.
    pub fn adds_data(payload: &[u8]) -> bool {
        match AuthOp::decode(payload) {
            Some(AuthOp::UserChangePassword { hash, .. }) => hash.len() > ORDINARY_HASH_BYTES_MAX,
            Some(
                AuthOp::UserAdd { .. }
                | AuthOp::UserGrant { .. }
                | AuthOp::RoleAdd { .. }
                | AuthOp::RoleGrant { .. },
            ) => true,
            _ => false,
        }
    }

    pub(super) fn check_size(&self, auth: &Auth, level: u16, meter: &Meter) -> Result<(), Status> {
        let record_bytes = match self {
            AuthOp::UserAdd { name, .. } | AuthOp::RoleAdd { name } => return check_name(name),
            AuthOp::UserGrant { name, role } => {
                let existing_items =
                    auth.users.get(&name[..]).into_iter().flat_map(|user| &user.roles);
                existing_items.chain([role]).map(|role| ITEM_OVERHEAD_BYTES + role.len()).sum()
            }
            AuthOp::RoleGrant { name, permission } => {
                let existing_items =
                    auth.roles.get(&name[..]).into_iter().flat_map(|role| &role.permissions);
                existing_items
                    .chain(permission)
                    .map(|Permission { key, end, .. }| ITEM_OVERHEAD_BYTES + key.len() + end.len())
                    .sum()
            }
            _ => 0,
        };
        meter.charge_each(Rate::TRANSFER, record_bytes);

        if level >= LIMITS_LEVEL && record_bytes > RECORD_BYTES_MAX {
            Err(Status::TooLarge)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::testing::{apply_all_turns, command};

    use super::*;
    use crate::decode_reply;
    use crate::realm::{Kv, ops};

    #[test]
    fn a_role_cannot_grow_without_bound() {
        let mut kv = Kv::new();
        let ctx = quorate_api::ApplyContext { level: LIMITS_LEVEL, ..Default::default() };
        let mut run = |op: AuthOp| {
            let (effects, _) = apply_all_turns(&mut kv, ctx, command(ops::AUTH, &op.encode()));
            decode_reply(&effects.reply).status
        };
        run(AuthOp::RoleAdd { name: b"r".into() });
        let grant = |byte| {
            let permission = Some(Permission { key: vec![byte; 400_000], ..Permission::default() });
            run(AuthOp::RoleGrant { name: b"r".into(), permission })
        };
        assert_eq!([1, 2, 3].map(grant), [Status::Ok, Status::Ok, Status::TooLarge]);
    }

    #[test]
    fn a_long_password_hash_adds_data() {
        let adds_data = |length| {
            let op = AuthOp::UserChangePassword { name: b"u".into(), hash: vec![b'h'; length] };
            AuthOp::adds_data(&op.encode())
        };
        assert_eq!([60, 1_000].map(adds_data), [false, true]);
    }

    #[test]
    fn a_huge_list_of_roles_is_refused() {
        let mut kv = Kv::new();
        let ctx = quorate_api::ApplyContext::default();
        let mut run = |op: AuthOp| {
            let (effects, _) = apply_all_turns(&mut kv, ctx, command(ops::AUTH, &op.encode()));
            decode_reply(&effects.reply).status
        };

        for (numbers, expected) in [(0..500u32, Status::Ok), (500..600, Status::TooLarge)] {
            for number in numbers {
                let name = [&number.to_be_bytes()[..], &[0; 30_000]].concat();
                assert_eq!(run(AuthOp::RoleAdd { name }), Status::Ok);
            }
            assert_eq!(run(AuthOp::RoleList), expected);
        }
    }
}
