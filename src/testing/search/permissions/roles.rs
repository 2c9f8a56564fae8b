//! The roles of the clients, their credentials, and the zones that they may access. A zone is a
//! name prefix. Every protocol has the same zones.

use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_calls::Account;

/// The tenant may read and write this zone.
pub const TENANT_ZONE: &str = "own";

/// The tenant may read this zone.
pub const READ_ONLY_ZONE: &str = "shared";

/// Only the owner may access this zone.
pub const PRIVATE_ZONE: &str = "vault";

/// In Consul the tenant may also write names with these prefixes, except for those in
/// `PRIVATE_ZONE`.
pub const OPEN_PREFIXES: [char; 2] = ['v', 'V'];

/// The zone of the well-behaved clients of the soak test `quorate-search attacks`.
pub const WORKLOAD_ZONE: &str = "good";

/// Objects whose names contain this word are changed by the owner during the search, so they are
/// not checked for changes.
pub const VOLATILE: &str = "volatile";

/// The id of a lease that is treated as a secret. The generated clients are given the ids of all
/// other leases.
pub const HIDDEN_LEASE: u64 = 0x51c3_9e47_d28b_6fa5;

/// The password hash of ZooKeeper's super user in the configuration.
pub const SUPER_DIGEST: &str = "Zm9yIHRoZSBzdXBlciB1c2VyISE=";

/// The marker in every secret that no generated client may receive.
pub const SECRET: &str = "5ec2e75ec2e7";

/// The marker in every secret that the tenant may receive. No other generated client may receive
/// it.
pub const TENANT_SECRET: &str = "5ba2ed5ba2ed";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// A client without credentials.
    Anonymous,
    /// A client with valid credentials, but without any permissions.
    Guest,
    /// A client with permissions for `TENANT_ZONE` and `READ_ONLY_ZONE`.
    Tenant,
    /// A well-behaved client of the soak test `quorate-search attacks`.
    Workload,
    Owner,
}

impl Role {
    /// The role's credentials. The secret serves as both a password and a Consul token.
    pub fn account(self) -> Account {
        let (name, suffix) = match self {
            Role::Anonymous => return Account::default(),
            Role::Guest => ("guest", "000000000000"),
            Role::Tenant => ("tenant", TENANT_SECRET),
            Role::Workload => ("good", SECRET),
            Role::Owner => ("root", SECRET),
        };
        Account {
            name: name.into(),
            secret: format!("7000000{}-0000-4000-8000-{suffix}", self as u8),
        }
    }

    /// The zones that this role may read, each with a flag that says whether the role may also
    /// write to it.
    pub fn zones(self) -> &'static [(&'static str, bool)] {
        match self {
            Role::Tenant => &[(TENANT_ZONE, true), (READ_ONLY_ZONE, false)],
            Role::Workload => &[(WORKLOAD_ZONE, true)],
            _ => &[],
        }
    }
}

/// Hashes a password with bcrypt. The salt is fixed, so that `Scanner` can search for it. The cost
/// factor is the lowest possible, so that logins are fast.
pub fn password_hash(password: &str) -> String {
    bcrypt::hash_with_salt(password, 4, *b"a salt of search")
        .expect("the cost is valid")
        .to_string()
}

/// The account's id in ZooKeeper's `digest` authentication scheme.
pub fn digest(account: &Account) -> String {
    let login = format!("{}:{}", account.name, account.secret);
    String::from_utf8_lossy(&quorate_zookeeper::door::auth::digest(login.as_bytes())).into()
}

pub fn base64(text: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(text)
}
