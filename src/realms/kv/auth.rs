//! Users, roles, and the key ranges that a role may read or write.
//!
//! All of this is replicated. Every command and query carries the id of its user. Permissions are checked at execution (see
//! `rights`), so a revocation affects every later command in the log. A password change gives the user a new id, which
//! invalidates the old tokens.

mod limits;
mod lookups;

use std::collections::BTreeMap;

use quorate_base::{Nanos, work};
use quorate_state::Table;
use ring::hmac;
use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use super::Kv;
use super::rights::Rights;
use super::source::Phase;
use super::store::{META, table_key};
use crate::Effects;
use crate::reply::{self, Status};

/// The payload of an `AUTH` command, from an administrator or from a door that authenticates a client.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum Act {
    /// Enables authentication. `secret` becomes the key that signs tokens.
    Enable {
        secret: [u8; 32],
    },
    Disable,
    Status,
    UserAdd {
        name: Vec<u8>,
        hash: Vec<u8>,
    },
    UserDelete {
        name: Vec<u8>,
    },
    UserPassword {
        name: Vec<u8>,
        hash: Vec<u8>,
    },
    UserGrant {
        name: Vec<u8>,
        role: Vec<u8>,
    },
    UserRevoke {
        name: Vec<u8>,
        role: Vec<u8>,
    },
    UserGet {
        name: Vec<u8>,
    },
    UserList,
    RoleAdd {
        name: Vec<u8>,
    },
    RoleDelete {
        name: Vec<u8>,
    },
    RoleGrant {
        name: Vec<u8>,
        permission: Option<Permission>,
    },
    RoleRevoke {
        name: Vec<u8>,
        key: Vec<u8>,
        end: Vec<u8>,
    },
    RoleGet {
        name: Vec<u8>,
    },
    RoleList,
    /// Returns a user's password hash to a door, which must never send it to a client.
    Hash {
        name: Vec<u8>,
    },
    /// Issues a token after a door has verified the password against `hash`.
    Login {
        name: Vec<u8>,
        hash: Vec<u8>,
    },
    /// Looks up the user of a token. Reply body: `user u32`.
    Resolve {
        token: Vec<u8>,
    },
    /// Looks up a user that a door has authenticated. Reply body: `user u32 | revision u64`. If the door verified a password,
    /// `hash` is the hash that it used.
    Who {
        name: Vec<u8>,
        hash: Option<Vec<u8>>,
    },
}

/// A permission on a range of keys, given as in `ops::Delete`.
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
    /// Empty if the user cannot log in with a password.
    hash: Vec<u8>,
    roles: Vec<Vec<u8>>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
struct Role {
    permissions: Vec<Permission>,
}

/// The global auth settings, stored in `META`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct Settings {
    enabled: bool,
    revision: u64,
    next_user: u32,
    secret: [u8; 32],
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { enabled: false, revision: 1, next_user: 1, secret: [0; 32] }
    }
}

/// A user for export: name, password hash and roles.
pub type UserOf<'a> = (&'a [u8], &'a [u8], &'a [Vec<u8>]);

/// A user's name, password hash and roles.
type Account = (Vec<u8>, Vec<u8>, Vec<Vec<u8>>);

/// The users and roles of another system.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Users {
    pub enabled: bool,
    pub revision: u64,
    pub users: Vec<Account>,
    pub roles: Vec<(Vec<u8>, Vec<Permission>)>,
}

/// A decoded copy of the auth records in `META`.
#[derive(Default)]
pub struct Auth {
    settings: Settings,
    users: BTreeMap<Vec<u8>, User>,
    roles: BTreeMap<Vec<u8>, Role>,
    /// The merged permissions of each user's roles, by user id.
    rights: BTreeMap<u32, Rights>,
}

/// The user id of a door's internal requests, which bypass permission checks. A client cannot claim it.
pub const ITSELF: u32 = u32::MAX;

const ROOT: &[u8] = b"root";
/// The lifetime of a token.
const TOKEN_LIFE: Nanos = Nanos(24 * 3_600_000_000_000);

/// The key prefixes of auth records in `META`.
mod tag {
    pub const SETTINGS: u8 = b'A';
    pub const USER: u8 = b'U';
    pub const ROLE: u8 = b'R';
}

fn key(tag: u8, name: &[u8]) -> Vec<u8> {
    [&[tag], name].concat()
}

macro_rules! archive {
    ($value:expr) => {
        rkyv::to_bytes::<Failure>($value).expect("an archive in memory")
    };
}

/// The records that an operation may change. `old_id` is 0 for a new user.
enum Scope {
    User { name: Vec<u8>, old_id: u32 },
    Role(Vec<u8>),
    All,
}

impl User {
    fn rights(&self, roles: &BTreeMap<Vec<u8>, Role>) -> Rights {
        let held = self.roles.iter().filter_map(|role| roles.get(role));
        Rights::new(self.roles.iter().any(|role| role == ROOT), held.flat_map(|role| &role.permissions))
    }
}

impl Act {
    fn scope(&self, auth: &Auth) -> Scope {
        match self {
            Act::UserAdd { name, .. }
            | Act::UserDelete { name }
            | Act::UserPassword { name, .. }
            | Act::UserGrant { name, .. }
            | Act::UserRevoke { name, .. } => {
                Scope::User { name: name.clone(), old_id: auth.users.get(name).map_or(0, |user| user.id) }
            }
            Act::RoleAdd { name } | Act::RoleGrant { name, .. } | Act::RoleRevoke { name, .. } => {
                Scope::Role(name.clone())
            }
            _ => Scope::All,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        archive!(self).into_vec()
    }

    pub(super) fn decode(payload: &[u8]) -> Option<Act> {
        rkyv::from_bytes::<Act, Failure>(payload).ok()
    }

    fn changes_users(&self) -> bool {
        !self.is_open()
            && !matches!(self, Act::UserGet { .. } | Act::UserList | Act::RoleGet { .. } | Act::RoleList)
    }

    /// Whether the operation is allowed without authentication: the status, and the steps of authentication itself.
    pub(super) fn is_open(&self) -> bool {
        matches!(
            self,
            Act::Status | Act::Hash { .. } | Act::Login { .. } | Act::Resolve { .. } | Act::Who { .. }
        )
    }
}

impl Auth {
    pub fn is_on(&self) -> bool {
        self.settings.enabled
    }

    pub fn revision(&self) -> u64 {
        self.settings.revision
    }

    pub fn users(&self) -> impl Iterator<Item = UserOf<'_>> {
        self.users.iter().map(|(name, user)| (&name[..], &user.hash[..], &user.roles[..]))
    }

    pub fn roles(&self) -> impl Iterator<Item = (&[u8], &[Permission])> {
        self.roles.iter().map(|(name, role)| (&name[..], &role.permissions[..]))
    }

    fn add_user(&mut self, name: &[u8], hash: &[u8], roles: Vec<Vec<u8>>) {
        let id = self.settings.next_user;
        self.settings.next_user += 1;
        self.users.insert(name.to_vec(), User { id, hash: hash.to_vec(), roles });
    }

    /// Replaces all users and roles. Tokens stay valid if their user keeps the password. `secret` signs tokens, unless
    /// authentication was on already.
    pub(super) fn replace(&mut self, all: Users, secret: [u8; 32]) -> Result<(), Status> {
        all.check_names()?;
        let mut former = std::mem::take(&mut self.users);
        for (name, hash, roles) in all.users {
            match former.remove(&name).filter(|user| user.hash == hash) {
                Some(user) => drop(self.users.insert(name, User { roles, ..user })),
                None => self.add_user(&name, &hash, roles),
            }
        }
        self.roles = all.roles.into_iter().map(|(name, permissions)| (name, Role { permissions })).collect();
        let secret = if self.is_on() { self.settings.secret } else { secret };
        self.settings =
            Settings { enabled: all.enabled, revision: all.revision.max(1), secret, ..self.settings };
        self.derive();
        Ok(())
    }

    /// Decodes the auth records of a loaded table.
    pub fn rebuild(table: &Table) -> Option<Auth> {
        let mut auth = Auth::default();
        if let Some(stored) = table.get(&[tag::SETTINGS]) {
            auth.settings = rkyv::from_bytes::<Settings, Failure>(stored).ok()?;
        }
        for (stored, value) in table.ascend(std::ops::Bound::Included(&[tag::ROLE])) {
            match stored.to_vec().split_first() {
                Some((&tag::ROLE, name)) => {
                    auth.roles.insert(name.to_vec(), rkyv::from_bytes::<Role, Failure>(value).ok()?);
                }
                Some((&tag::USER, name)) => {
                    auth.users.insert(name.to_vec(), rkyv::from_bytes::<User, Failure>(value).ok()?);
                }
                _ => {}
            }
        }
        auth.derive();
        Some(auth)
    }

    /// Recomputes `rights` from the users and roles.
    pub(super) fn derive(&mut self) {
        self.rights.clear();
        for user in self.users.values() {
            self.rights.insert(user.id, user.rights(&self.roles));
        }
    }

    pub fn rights(&self, user: u32) -> Result<&Rights, Status> {
        match user {
            0 => Err(Status::UserEmpty),
            user => self.rights.get(&user).ok_or(Status::BadToken),
        }
    }

    fn sign(&self, body: &[u8]) -> Vec<u8> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.settings.secret);
        hmac::sign(&key, body).as_ref()[..16].to_vec()
    }

    /// `user.time.signature`, in hexadecimal digits.
    fn token(&self, user: u32, now: Nanos) -> Vec<u8> {
        let body = format!("{user:x}.{:x}", now.0);
        let digits: String = hex::encode(self.sign(body.as_bytes()));
        format!("{body}.{digits}").into_bytes()
    }

    /// Returns the user and the age of the token.
    fn resolve(&self, token: &[u8], now: Nanos) -> Option<(u32, Nanos)> {
        let text = std::str::from_utf8(token).ok()?;
        let (user, rest) = text.split_once('.')?;
        let (time, _) = rest.split_once('.')?;
        let user = u32::from_str_radix(user, 16).ok()?;
        let time = Nanos(u64::from_str_radix(time, 16).ok()?);
        // Compare signatures of the two, so that the time of the comparison reveals nothing about the right token.
        let is_good = self.sign(&self.token(user, time)) == self.sign(token) && now.since(time) < TOKEN_LIFE;
        (is_good && self.rights.contains_key(&user)).then_some((user, now.since(time)))
    }
}

impl Kv {
    /// Executes an `AUTH` command. Returns true if permissions may have changed, so that watches must be checked again.
    pub(super) fn act(&mut self, user: u32, payload: &[u8], now: Nanos, effects: &mut Effects) -> bool {
        let out = &mut effects.reply;
        let before = self.auth.settings.revision;
        let was_on = self.auth.is_on();
        let start = reply::begin(out);
        let done = match Act::decode(payload) {
            None => Err(Status::Malformed),
            Some(act) => self.may_act(user, &act).and_then(|()| self.carry_out(act, now, out)),
        };
        let status = done.err().unwrap_or(Status::Ok);
        if status != Status::Ok {
            out.truncate(start + reply::HEAD);
        }
        reply::finish(out, start, status, 0, self.store.revision);
        let has_changed = self.auth.settings.revision != before || self.auth.is_on() != was_on;
        // A change merges permissions again. A list visits a record for every few bytes of its reply.
        let records = (self.auth.users.len() + out.len()) / 16;
        effects.work = if has_changed { work::TURN } else { records * work::RECORD };
        has_changed
    }

    pub(super) fn may_act(&self, user: u32, act: &Act) -> Result<(), Status> {
        if !self.auth.is_on() || act.is_open() {
            return Ok(());
        }
        let rights = self.auth.rights(user)?;
        let own = self.auth.users.iter().find(|(_, known)| known.id == user);
        let is_own = match (act, own) {
            (Act::UserGet { name }, Some((own, _))) => name == own,
            (Act::RoleGet { name }, Some((_, own))) => own.roles.contains(name),
            _ => false,
        };
        if rights.is_root || is_own { Ok(()) } else { Err(Status::Denied) }
    }

    fn carry_out(&mut self, act: Act, now: Nanos, out: &mut Vec<u8>) -> Result<(), Status> {
        if self.source.phase != Phase::None && act.changes_users() {
            return Err(Status::UsersFrozen);
        }
        act.check_size(&self.auth, self.level)?;
        let auth = &mut self.auth;
        let turns_on = matches!(act, Act::Enable { .. });
        let scope = act.scope(auth);
        let put = |out: &mut Vec<u8>, text: &[u8]| {
            out.extend_from_slice(&(text.len() as u32).to_le_bytes());
            out.extend_from_slice(text);
        };
        match act {
            Act::Enable { secret } if !auth.is_on() => {
                let root = auth.users.get(ROOT).ok_or(Status::NoRootUser)?;
                if !root.roles.iter().any(|role| role == ROOT) {
                    return Err(Status::NoRootRole);
                }
                (auth.settings.enabled, auth.settings.secret) = (true, secret);
            }
            Act::Disable if auth.is_on() => {
                auth.settings.enabled = false;
            }
            Act::Enable { .. } | Act::Disable => return Ok(()),
            Act::UserAdd { name, .. } if name.is_empty() => return Err(Status::UserEmpty),
            Act::UserAdd { name, .. } if auth.users.contains_key(&name) => return Err(Status::UserExists),
            Act::UserAdd { name, hash } => auth.add_user(&name, &hash, Vec::new()),
            Act::UserDelete { name } => {
                if auth.is_on() && name == ROOT {
                    return Err(Status::BadAuth);
                }
                auth.users.remove(&name).ok_or(Status::UserNotFound)?;
            }
            Act::UserPassword { name, hash } => {
                let user = auth.users.get_mut(&name).ok_or(Status::UserNotFound)?;
                (user.id, user.hash) = (auth.settings.next_user, hash);
                auth.settings.next_user += 1;
            }
            Act::UserGrant { name, role } => {
                let user = auth.users.get_mut(&name).ok_or(Status::UserNotFound)?;
                if role != ROOT && !auth.roles.contains_key(&role) {
                    return Err(Status::RoleNotFound);
                }
                if user.roles.contains(&role) {
                    return Ok(());
                }
                user.roles.push(role);
                user.roles.sort();
            }
            Act::UserRevoke { name, role } => {
                if auth.is_on() && name == ROOT && role == ROOT {
                    return Err(Status::BadAuth);
                }
                let user = auth.users.get_mut(&name).ok_or(Status::UserNotFound)?;
                let at = user.roles.iter().position(|held| *held == role).ok_or(Status::RoleNotGranted)?;
                user.roles.remove(at);
            }
            Act::UserGet { name } => {
                let user = auth.users.get(&name).ok_or(Status::UserNotFound)?;
                user.roles.iter().for_each(|role| put(out, role));
                return Ok(());
            }
            Act::UserList => {
                auth.users.keys().for_each(|name| put(out, name));
                return Ok(());
            }
            Act::RoleAdd { name } if name.is_empty() => return Err(Status::RoleEmpty),
            Act::RoleAdd { name } if auth.roles.contains_key(&name) => return Err(Status::RoleExists),
            Act::RoleAdd { name } => drop(auth.roles.insert(name, Role::default())),
            Act::RoleDelete { name } => {
                if auth.is_on() && name == ROOT {
                    return Err(Status::BadAuth);
                }
                auth.roles.remove(&name).ok_or(Status::RoleNotFound)?;
                auth.users.values_mut().for_each(|user| user.roles.retain(|role| *role != name));
            }
            Act::RoleGrant { permission: None, .. } => return Err(Status::NoPermission),
            Act::RoleGrant { name, permission: Some(wanted) } => {
                let is_range = !matches!(wanted.end[..], [] | [0]);
                if wanted.key.is_empty() || is_range && wanted.end <= wanted.key {
                    return Err(Status::BadAuth);
                }
                let role = auth.roles.get_mut(&name).ok_or(Status::RoleNotFound)?;
                let same = |held: &Permission| (&held.key, &held.end).cmp(&(&wanted.key, &wanted.end));
                match role.permissions.binary_search_by(same) {
                    Ok(at) if role.permissions[at] == wanted => return Ok(()),
                    Ok(at) => role.permissions[at] = wanted,
                    Err(at) => role.permissions.insert(at, wanted),
                }
            }
            Act::RoleRevoke { name, key, end } => {
                let role = auth.roles.get_mut(&name).ok_or(Status::RoleNotFound)?;
                let held = role.permissions.iter().position(|held| (&held.key, &held.end) == (&key, &end));
                role.permissions.remove(held.ok_or(Status::PermissionNotGranted)?);
            }
            Act::RoleGet { name } => {
                let everything =
                    Role { permissions: vec![Permission { key: vec![], end: vec![0], kind: 2 }] };
                let role = if name == ROOT { Some(&everything) } else { auth.roles.get(&name) };
                for Permission { key, end, kind } in &role.ok_or(Status::RoleNotFound)?.permissions {
                    out.push(*kind);
                    put(out, key);
                    put(out, end);
                }
                return Ok(());
            }
            Act::RoleList => {
                auth.roles.keys().for_each(|name| put(out, name));
                return Ok(());
            }
            Act::Status | Act::Hash { .. } | Act::Login { .. } | Act::Who { .. } | Act::Resolve { .. } => {
                return auth.look_up(act, now, out);
            }
        }
        auth.settings.revision += u64::from(!turns_on);
        self.keep_change(scope);
        Ok(())
    }

    /// Updates the table and the merged permissions after a change.
    fn keep_change(&mut self, scope: Scope) {
        let (Auth { settings, users, roles, rights }, table) = (&mut self.auth, &mut self.store.tables[META]);
        match scope {
            Scope::User { name, old_id } => {
                rights.remove(&old_id);
                if let Some(user) = users.get(&name) {
                    rights.insert(user.id, user.rights(roles));
                    table.put(table_key(&key(tag::USER, &name)), &archive!(user));
                } else {
                    table.remove(&key(tag::USER, &name));
                }
            }
            Scope::Role(name) => {
                for user in users.values().filter(|user| user.roles.contains(&name)) {
                    rights.insert(user.id, user.rights(roles));
                }
                table.put(table_key(&key(tag::ROLE, &name)), &archive!(&roles[&name]));
            }
            Scope::All => {
                self.auth.derive();
                return self.keep_auth();
            }
        }
        table.put(&[tag::SETTINGS], &archive!(&*settings));
    }

    /// Rewrites all auth records in the table.
    pub(super) fn keep_auth(&mut self) {
        let (auth, table) = (&self.auth, &mut self.store.tables[META]);
        let stored: Vec<Vec<u8>> =
            table.ascend(std::ops::Bound::Included(&[tag::SETTINGS])).map(|(key, _)| key.to_vec()).collect();
        for old in stored.iter().filter(|old| matches!(old[0], tag::USER | tag::ROLE)) {
            table.remove(old);
        }
        for (name, user) in &auth.users {
            table.put(table_key(&key(tag::USER, name)), &archive!(user));
        }
        for (name, role) in &auth.roles {
            table.put(table_key(&key(tag::ROLE, name)), &archive!(role));
        }
        table.put(&[tag::SETTINGS], &archive!(&auth.settings));
    }
}
