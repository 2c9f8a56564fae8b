//! Users, roles, and the key ranges that a role may read or write.
//!
//! The whole auth state is replicated. Every command and query carries the id of its user.
//! Permissions are checked at execution (see `permissions`), so a revocation affects every later
//! command in the log. A password change gives the user a new id, which invalidates the old tokens.

mod changes;
mod limits;
mod lookups;
pub(super) mod ranges;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use quorate_api::level::METER_LEVEL;
use quorate_api::{Effects, Meter, Rate};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::Table;
use quorate_tables::access::{AlwaysOk, Cursor, Required};
use ranges::{RoleRanges, UserPermissions};
use ring::hmac;
use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use super::Kv;
use super::move_state::Phase;

use super::store::{META, table_key};

/// The payload of an `AUTH` command, from an administrator or from a door that authenticates a
/// client.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum AuthOp {
    /// Enables authentication. `secret` becomes the key that signs tokens.
    Enable { secret: [u8; 32] },
    /// Disables authentication.
    Disable,
    /// Reports whether authentication is enabled. Reply body: `is_enabled u8 | revision u64`.
    Status,
    /// Adds a user without roles. `hash` is the password hash, or empty for a user without a
    /// password.
    UserAdd { name: Vec<u8>, hash: Vec<u8> },
    /// Deletes a user. The user `root` cannot be deleted while authentication is enabled.
    UserDelete { name: Vec<u8> },
    /// Replaces a user's password hash, which invalidates the user's tokens.
    UserChangePassword { name: Vec<u8>, hash: Vec<u8> },
    /// Grants a role to a user. The role must exist, unless it is `root`.
    UserGrant { name: Vec<u8>, role: Vec<u8> },
    /// Revokes a role from a user.
    UserRevoke { name: Vec<u8>, role: Vec<u8> },
    /// Lists the roles of a user.
    UserGet { name: Vec<u8> },
    /// Lists the names of all users.
    UserList,
    /// Adds a role without permissions.
    RoleAdd { name: Vec<u8> },
    /// Deletes a role and revokes it from all users.
    RoleDelete { name: Vec<u8> },
    /// Adds a permission to a role, or replaces the role's permission for the same range.
    RoleGrant { name: Vec<u8>, permission: Option<Permission> },
    /// Removes a role's permission for exactly this range.
    RoleRevoke { name: Vec<u8>, key: Vec<u8>, end: Vec<u8> },
    /// Lists the permissions of a role.
    RoleGet { name: Vec<u8> },
    /// Lists the names of all roles.
    RoleList,
    /// Returns a user's password hash to a door, which must never send it to a client.
    GetPasswordHash { name: Vec<u8> },
    /// Issues a token after a door has verified the password against `hash`.
    Login { name: Vec<u8>, hash: Vec<u8> },
    /// Looks up the user of a token. Reply body: `user u32 | token age in nanoseconds u64`. If
    /// authentication is disabled, the body holds only the user id 0.
    ResolveToken { token: Vec<u8> },
    /// Looks up a user that a door has authenticated. Reply body: `user u32 | revision u64`. If the
    /// door verified a password, `hash` is the hash that it used.
    LookupUser { name: Vec<u8>, hash: Option<Vec<u8>> },
}

/// A permission on a range of keys. `key` and `end` define the range as they do in `ops::Delete`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Permission {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
    /// 0 for read, 1 for write, 2 for both.
    pub kind: u8,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
struct User {
    id: u32,
    /// The password hash, or empty if the user cannot log in with a password.
    hash: Vec<u8>,
    roles: Vec<Vec<u8>>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
struct Role {
    permissions: Vec<Permission>,
}

/// The global auth settings, stored in the `META` table.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct Settings {
    is_enabled: bool,
    revision: u64,
    next_user_id: u32,
    secret: [u8; 32],
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { is_enabled: false, revision: 1, next_user_id: 1, secret: [0; 32] }
    }
}

/// A user's name, password hash and roles, borrowed for an export.
pub type UserRef<'a> = (&'a [u8], &'a [u8], &'a [Vec<u8>]);

/// A user's name, password hash and roles.
type Account = (Vec<u8>, Vec<u8>, Vec<Vec<u8>>);

/// All users and roles of an etcd cluster, as an import or a move copies them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct AuthSnapshot {
    pub enabled: bool,
    pub revision: u64,
    pub users: Vec<Account>,
    pub roles: Vec<(Vec<u8>, Vec<Permission>)>,
}

/// The name of a user or role.
type Name = Arc<[u8]>;

/// A decoded copy of the auth records in the `META` table. A clone shares the records.
#[derive(Clone, Default)]
pub struct Auth {
    settings: Settings,
    users: BTreeMap<Name, Arc<User>>,
    roles: BTreeMap<Name, Arc<Role>>,
    /// Derived from `users`.
    users_by_id: BTreeMap<u32, (Name, Arc<User>)>,
    /// Derived from `roles`.
    role_ranges: BTreeMap<Name, Arc<RoleRanges>>,
    /// The estimated memory of these maps.
    size_bytes: usize,
}

/// The estimated memory of a user or a role without its strings, and that of a string in a list.
const ENTRY_BYTES: usize = 256;
const STRING_BYTES: usize = 48;

fn user_bytes(name: &[u8], user: &User) -> usize {
    let list_bytes: usize = user.roles.iter().map(|role| STRING_BYTES + role.len()).sum();
    ENTRY_BYTES + name.len() + user.hash.len() + list_bytes
}

fn role_bytes(name: &[u8], ranges: &RoleRanges) -> usize {
    ENTRY_BYTES + name.len() + ranges.size_bytes
}

/// The user id of a door's internal requests, which bypass permission checks. A client cannot claim
/// it.
pub const INTERNAL_USER: u32 = u32::MAX;

const ROOT: &[u8] = b"root";
/// The lifetime of a token.
const TOKEN_TTL: Nanos = Nanos(24 * 3_600_000_000_000);

/// The key prefixes of the auth records in the `META` table.
mod tag {
    pub const SETTINGS: u8 = b'A';
    pub const USER: u8 = b'U';
    pub const ROLE: u8 = b'R';
}

fn record_key(tag: u8, name: &[u8]) -> Vec<u8> {
    [&[tag], name].concat()
}

macro_rules! archive {
    ($value:expr) => {
        rkyv::to_bytes::<Failure>($value).expect("an archive in memory")
    };
}

/// The records that an operation may change, besides the settings.
#[derive(Default)]
struct ChangeScope {
    /// Each user's name, and the id before the operation, or 0 if the user did not exist.
    users: Vec<(Name, u32)>,
    role: Option<Name>,
}

impl AuthOp {
    fn scope(&self, auth: &Auth, meter: &Meter) -> ChangeScope {
        let mut scope = ChangeScope::default();
        match self {
            AuthOp::UserAdd { name, .. }
            | AuthOp::UserDelete { name }
            | AuthOp::UserChangePassword { name, .. }
            | AuthOp::UserGrant { name, .. }
            | AuthOp::UserRevoke { name, .. } => {
                let old_id = auth.users.get(&name[..]).map_or(0, |user| user.id);
                scope.users.push((name[..].into(), old_id));
            }
            AuthOp::RoleAdd { name }
            | AuthOp::RoleGrant { name, .. }
            | AuthOp::RoleRevoke { name, .. } => scope.role = Some(name[..].into()),
            AuthOp::RoleDelete { name: role } => {
                scope.role = Some(role[..].into());
                for (name, user) in &auth.users {
                    meter.charge_each(Rate::ITEM, 1 + user.roles.len());
                    if user.roles.contains(role) {
                        scope.users.push((name.clone(), user.id));
                    }
                }
            }
            _ => {}
        }
        scope
    }

    pub fn encode(&self) -> Vec<u8> {
        archive!(self).into_vec()
    }

    pub(super) fn decode(payload: &[u8]) -> Option<AuthOp> {
        rkyv::from_bytes::<AuthOp, Failure>(payload).ok()
    }

    fn changes_users(&self) -> bool {
        !self.is_public()
            && !matches!(
                self,
                AuthOp::UserGet { .. }
                    | AuthOp::UserList
                    | AuthOp::RoleGet { .. }
                    | AuthOp::RoleList
            )
    }

    /// Whether the operation is allowed without authentication. This holds for `Status` and for the
    /// steps of logging in.
    pub(super) fn is_public(&self) -> bool {
        matches!(
            self,
            AuthOp::Status
                | AuthOp::GetPasswordHash { .. }
                | AuthOp::Login { .. }
                | AuthOp::ResolveToken { .. }
                | AuthOp::LookupUser { .. }
        )
    }
}

impl Auth {
    pub fn is_enabled(&self) -> bool {
        self.settings.is_enabled
    }

    pub fn revision(&self) -> u64 {
        self.settings.revision
    }

    /// See `Realm::derived_bytes`.
    pub(super) fn size_bytes(&self) -> u64 {
        self.size_bytes as u64
    }

    pub fn users(&self) -> impl Iterator<Item = UserRef<'_>> {
        self.users.iter().map(|(name, user)| (&name[..], &user.hash[..], &user.roles[..]))
    }

    pub(super) fn user_name(&self, user: u32) -> Option<&[u8]> {
        self.users_by_id.get(&user).map(|(name, _)| &name[..])
    }

    pub fn roles(&self) -> impl Iterator<Item = (&[u8], &[Permission])> {
        self.roles.iter().map(|(name, role)| (&name[..], &role.permissions[..]))
    }

    fn add_user(&mut self, name: &[u8], hash: &[u8], roles: Vec<Vec<u8>>) {
        let id = self.settings.next_user_id;
        self.settings.next_user_id += 1;
        self.users.insert(name.into(), Arc::new(User { id, hash: hash.to_vec(), roles }));
    }

    /// Replaces all users and roles. A user's tokens stay valid if the password hash is unchanged.
    /// `secret` becomes the signing key, unless authentication was already enabled.
    pub(super) fn replace(
        &mut self,
        snapshot: AuthSnapshot,
        secret: [u8; 32],
    ) -> Result<(), Status> {
        snapshot.check_names()?;
        let mut old_users = std::mem::take(&mut self.users);
        for (name, hash, roles) in snapshot.users {
            match old_users.remove(&name[..]).filter(|user| user.hash == hash) {
                Some(user) => {
                    self.users.insert(name.into(), Arc::new(User { id: user.id, hash, roles }));
                }
                None => self.add_user(&name, &hash, roles),
            }
        }
        self.roles = snapshot
            .roles
            .into_iter()
            .map(|(name, permissions)| (name.into(), Arc::new(Role { permissions })))
            .collect();
        let secret = if self.is_enabled() { self.settings.secret } else { secret };
        self.settings = Settings {
            is_enabled: snapshot.enabled,
            revision: snapshot.revision.max(1),
            secret,
            ..self.settings
        };
        self.rebuild_permissions();
        Ok(())
    }

    /// Decodes the auth records of a loaded table.
    pub(super) fn rebuild(table: &Table, access: Required<'_>) -> Option<Auth> {
        let mut auth = Auth::default();
        if let Some(record) = table.as_paged().get(&[tag::SETTINGS], access).always_ok() {
            auth.settings = rkyv::from_bytes::<Settings, Failure>(record).ok()?;
        }

        for (table_key, value) in table.ascend(Bound::Included(&[tag::ROLE]), access).always_ok() {
            match table_key.to_vec().split_first() {
                Some((&tag::ROLE, name)) => {
                    let role = rkyv::from_bytes::<Role, Failure>(value).ok()?;
                    auth.roles.insert(name.into(), Arc::new(role));
                }
                Some((&tag::USER, name)) => {
                    let user = rkyv::from_bytes::<User, Failure>(value).ok()?;
                    auth.users.insert(name.into(), Arc::new(user));
                }
                _ => {}
            }
        }

        auth.rebuild_permissions();
        Some(auth)
    }

    /// Recomputes `users_by_id`, `role_ranges` and `size_bytes`.
    fn rebuild_permissions(&mut self) {
        self.size_bytes = 0;
        self.users_by_id.clear();
        for (name, user) in &self.users {
            self.size_bytes += user_bytes(name, user);
            self.users_by_id.insert(user.id, (name.clone(), user.clone()));
        }

        self.role_ranges.clear();
        for (name, role) in &self.roles {
            let ranges = RoleRanges::new(&role.permissions);
            self.size_bytes += role_bytes(name, &ranges);
            self.role_ranges.insert(name.clone(), Arc::new(ranges));
        }
    }

    /// Updates the table and the derived data after a change of this user.
    fn store_user(&mut self, name: &[u8], old_id: u32, table: &mut Table, meter: &Meter) {
        if let Some((_, old_user)) = self.users_by_id.remove(&old_id) {
            self.size_bytes -= user_bytes(name, &old_user);
        }

        let key = record_key(tag::USER, name);
        let Some((name, user)) = self.users.get_key_value(name) else {
            table.remove(&key, meter);
            return;
        };
        table.put(table_key(&key), &archive!(&**user), meter);
        meter.charge_each(Rate::RECORD, user.roles.len());
        self.size_bytes += user_bytes(name, user);
        self.users_by_id.insert(user.id, (name.clone(), user.clone()));
    }

    /// Like `store_user`, for a role.
    fn store_role(&mut self, name: &[u8], table: &mut Table, meter: &Meter) {
        if let Some(old_ranges) = self.role_ranges.remove(name) {
            self.size_bytes -= role_bytes(name, &old_ranges);
        }

        let key = record_key(tag::ROLE, name);
        let Some((name, role)) = self.roles.get_key_value(name) else {
            table.remove(&key, meter);
            return;
        };
        table.put(table_key(&key), &archive!(&**role), meter);
        meter.charge_each(Rate::RECORD, 4 * role.permissions.len());

        let ranges = RoleRanges::new(&role.permissions);
        self.size_bytes += role_bytes(name, &ranges);
        self.role_ranges.insert(name.clone(), Arc::new(ranges));
    }

    pub(super) fn permissions(&self, user: u32) -> Result<UserPermissions<'_>, Status> {
        if user == 0 {
            return Err(Status::UserEmpty);
        }
        let (_, user) = self.users_by_id.get(&user).ok_or(Status::BadToken)?;
        Ok(UserPermissions::new(&user.roles, &self.role_ranges))
    }

    /// Like `permissions`, by the rules of a level. From `METER_LEVEL` on, a range that ends
    /// before its start has no effect.
    pub(super) fn permissions_at(
        &self,
        level: u16,
        user: u32,
        meter: &Meter,
    ) -> Result<UserPermissions<'_>, Status> {
        let mut permissions = self.permissions(user)?;
        if level < METER_LEVEL && !permissions.is_root() && permissions.has_inverted_range() {
            let names = permissions.roles;
            let roles = names.iter().filter_map(|name| self.roles.get(&name[..]));
            permissions.use_old_rule(roles.flat_map(|role| &role.permissions), meter);
        }
        Ok(permissions)
    }

    fn sign(&self, body: &[u8]) -> Vec<u8> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.settings.secret);
        hmac::sign(&key, body).as_ref()[..16].to_vec()
    }

    /// Returns a token of the form `user.time.signature`, with each part in hexadecimal.
    fn issue_token(&self, user: u32, now: Nanos) -> Vec<u8> {
        let body = format!("{user:x}.{:x}", now.0);
        let signature: String = hex::encode(self.sign(body.as_bytes()));
        format!("{body}.{signature}").into_bytes()
    }

    /// Returns the token's user and age. Returns `None` if the token is invalid or expired, or its
    /// user id no longer exists.
    fn resolve_token(&self, token: &[u8], now: Nanos) -> Option<(u32, Nanos)> {
        let text = std::str::from_utf8(token).ok()?;
        let (user, rest) = text.split_once('.')?;
        let (issued_at, _) = rest.split_once('.')?;
        let user = u32::from_str_radix(user, 16).ok()?;
        let issued_at = Nanos(u64::from_str_radix(issued_at, 16).ok()?);
        // Compare the HMACs of the expected and the given token, so that timing reveals nothing
        // about the expected token.
        let is_valid = self.sign(&self.issue_token(user, issued_at)) == self.sign(token)
            && now.since(issued_at) < TOKEN_TTL;
        (is_valid && self.users_by_id.contains_key(&user)).then_some((user, now.since(issued_at)))
    }
}

impl Kv {
    /// Copies the maps of users and roles if a view shares them.
    pub(super) fn auth_mut(&mut self, meter: &Meter) -> &mut Auth {
        if Arc::strong_count(&self.auth) > 1 {
            meter.charge_each(Rate::RECORD, self.auth.users.len() + self.auth.roles.len());
        }
        Arc::make_mut(&mut self.auth)
    }

    /// Executes an `AUTH` command. Returns true if permissions may have changed, so that watches
    /// must be checked again.
    pub(super) fn apply_auth(
        &mut self,
        user: u32,
        payload: &[u8],
        effects: &mut Effects,
        meter: &Meter,
    ) -> bool {
        let old_revision = self.auth.settings.revision;
        let was_enabled = self.auth.is_enabled();

        let start = reply::begin(&mut effects.reply);
        let result = AuthOp::decode(payload).ok_or(Status::Malformed).and_then(|op| {
            self.authorize_auth_op(user, &op)?;
            self.execute_auth_op(op, effects, meter)
        });
        let status = result.err().unwrap_or(Status::Ok);
        if status != Status::Ok {
            effects.reply.truncate(start + reply::HEADER_BYTES);
        }
        reply::finish(&mut effects.reply, start, status, 0, self.store.revision);

        self.auth.is_enabled() != was_enabled
            || was_enabled && self.auth.settings.revision != old_revision
    }

    pub(super) fn authorize_auth_op(&self, user: u32, op: &AuthOp) -> Result<(), Status> {
        if !self.auth.is_enabled() || op.is_public() {
            return Ok(());
        }

        let permissions = self.auth.permissions(user)?;
        let is_self_lookup = match op {
            AuthOp::UserGet { name } => {
                self.auth.users.get(&name[..]).is_some_and(|named_user| named_user.id == user)
            }
            AuthOp::RoleGet { name } => permissions.roles.contains(name),
            _ => false,
        };
        if permissions.is_root() || is_self_lookup { Ok(()) } else { Err(Status::Denied) }
    }

    fn execute_auth_op(
        &mut self,
        op: AuthOp,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<(), Status> {
        if self.move_state.phase != Phase::None && op.changes_users() {
            return Err(Status::UsersFrozen);
        }
        op.check_size(&self.auth, self.level, meter)?;

        if op.is_public() {
            return self.auth.lookup(op, self.applied_at, &mut effects.reply, meter);
        }
        if op.changes_users() {
            return self.change_auth(op, meter);
        }
        if effects.needs_reply() { self.auth.list(&op, &mut effects.reply, meter) } else { Ok(()) }
    }

    fn change_auth(&mut self, op: AuthOp, meter: &Meter) -> Result<(), Status> {
        let scope = op.scope(&self.auth, meter);
        // As in etcd, enabling authentication does not raise the auth revision.
        let raises_revision = !matches!(op, AuthOp::Enable { .. });
        if !self.auth_mut(meter).apply_change(op)? {
            return Ok(());
        }

        let auth = Arc::make_mut(&mut self.auth);
        let table = &mut self.store.tables[META];
        let bytes_before = auth.size_bytes;
        for (name, old_id) in &scope.users {
            auth.store_user(name, *old_id, table, meter);
        }
        if let Some(name) = &scope.role {
            auth.store_role(name, table, meter);
        }
        meter.count_unevictable(auth.size_bytes as i64 - bytes_before as i64);

        auth.settings.revision += u64::from(raises_revision);
        table.put(&[tag::SETTINGS], &archive!(&auth.settings), meter);
        Ok(())
    }

    /// Rewrites all auth records in the table.
    pub(super) fn store_auth(&mut self, meter: &Meter) {
        let auth = &self.auth;
        let table = &mut self.store.tables[META];
        let access = table.required(meter);
        for tag in [tag::USER, tag::ROLE] {
            let records = table.scan_prefix([tag], access).always_ok();
            let old_keys = records.map_items(|(key, _)| key.to_vec()).into_vec().always_ok();
            old_keys.iter().for_each(|key| _ = table.remove(key, meter));
        }

        for (name, user) in &auth.users {
            table.put(table_key(&record_key(tag::USER, name)), &archive!(&**user), meter);
        }
        for (name, role) in &auth.roles {
            table.put(table_key(&record_key(tag::ROLE, name)), &archive!(&**role), meter);
        }
        table.put(&[tag::SETTINGS], &archive!(&auth.settings), meter);
    }
}
