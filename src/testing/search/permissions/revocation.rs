//! Revokes permissions while requests are open. The owner lends a new zone to a client, whose
//! listeners then wait for changes in it. The owner revokes the permission, and only then writes
//! secrets to the zone. No listener may receive one.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use quorate_base::Rng;
use quorate_calls::zk::put_acl_entries;
use quorate_zookeeper::realm::jute::Write;
use quorate_zookeeper::realm::ops::op;
use serde_json::{Value, json};

use super::MEMBERS;
use super::fixture::{ZK_ALL, ZK_READ};
use super::listeners::{self, FUTURE_REVISIONS_MAX, Keys, Listener};
use super::owner::Owner;
use super::roles::{Role, SECRET, VOLATILE, base64, digest, password_hash};
use super::secrets::Scanner;
use super::state::{Realm, as_number};
use crate::cluster::Conn;

/// The time that listeners get to begin waiting, and later to receive a change.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The version that matches every znode.
const ANY_VERSION: [u8; 4] = (-1i32).to_be_bytes();

/// A way in which a client loses its permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Revocation {
    /// The client keeps its permission, so each listener must receive the secret. This shows that
    /// the listeners work.
    None,
    EnableAuth,
    DeleteUser,
    ChangePassword,
    RevokeRole,
    DeleteRole,
    RevokePermission,
    AllowOnlyWrites,
    DeleteToken,
    DeletePolicy,
    DenyInPolicy,
    SetAcl,
}

impl Revocation {
    /// The revocations that can be repeated while the search runs.
    pub fn all_of(realm: Realm) -> &'static [Revocation] {
        use Revocation::*;
        match realm {
            Realm::Kv => &[
                DeleteUser,
                ChangePassword,
                RevokeRole,
                DeleteRole,
                RevokePermission,
                AllowOnlyWrites,
            ],
            Realm::Catalog => &[DeleteToken, RevokeRole, DeleteRole, DeletePolicy, DenyInPolicy],
            Realm::Tree => &[SetAcl],
        }
    }
}

/// One zone that the owner lends to a client and takes back. The user, role and policy are named
/// after the zone.
pub struct Loan<'a, 'b> {
    owner: &'a mut Owner<'b>,
    rng: &'a mut Rng,
    revocation: Revocation,
    zone: String,
    open_listeners: Vec<(Conn, Listener)>,
}

impl<'a, 'b> Loan<'a, 'b> {
    pub fn new(owner: &'a mut Owner<'b>, rng: &'a mut Rng, revocation: Revocation) -> Loan<'a, 'b> {
        let zone = format!("lent-{VOLATILE}-{:016x}", rng.next_u64());
        Loan { owner, rng, revocation, zone, open_listeners: Vec::new() }
    }

    /// Lends the zone, revokes the permission, and checks what the listeners receive. Then removes
    /// all that it has created.
    pub fn run(mut self, realm: Realm) -> Result<()> {
        match realm {
            Realm::Kv => self.run_etcd(),
            Realm::Catalog => self.run_consul(),
            Realm::Tree => self.run_zk(),
        }
    }

    fn open(&mut self, listeners: Vec<Listener>) -> Result<()> {
        for listener in listeners {
            let conn = self.owner.cluster.connect(*self.rng.pick(&MEMBERS), listener.port);
            self.owner.cluster.send(conn, &listener.request);
            self.open_listeners.push((conn, listener));
        }
        self.owner.cluster.wait(SETTLE_TIME)
    }

    fn check_listeners(&mut self) -> Result<()> {
        self.owner.cluster.wait(SETTLE_TIME)?;
        let scanner = Scanner::new(Role::Guest);
        for (conn, Listener { description, .. }) in self.open_listeners.drain(..) {
            let mut input = self.owner.cluster.receive(conn).unwrap_or_default();
            self.owner.cluster.close(conn);
            if self.revocation == Revocation::None {
                ensure!(
                    scanner.matches(&input),
                    "a listener has missed a change: {description}\n{}",
                    input.escape_ascii()
                );
            } else if let Err(text) = scanner.scan(&mut input) {
                bail!(
                    "a client has received a secret after {:?}: {text}\n  listener: {description}",
                    self.revocation
                );
            }
        }
        Ok(())
    }

    fn run_etcd(&mut self) -> Result<()> {
        let keys = Keys::new(&self.zone);
        let is_anonymous = self.revocation == Revocation::EnableAuth;
        let headers = if is_anonymous { String::new() } else { self.add_etcd_user()? };
        let mut revision = 0;
        for key in keys.holders.iter().chain([&keys.leader, &keys.watched]) {
            let response = self.owner.etcd("kv/put", json!({ "key": base64(key) }))?;
            revision = as_number(&response["header"]["revision"]);
        }

        let mut listeners = listeners::etcd(&keys, &headers, revision, self.rng);
        if is_anonymous {
            listeners.extend(listeners::native(&keys, revision, self.rng));
        }
        self.open(listeners)?;
        self.revoke_in_etcd()?;

        (0..FUTURE_REVISIONS_MAX).try_for_each(|_| self.owner.put(&keys.watched, 0))?;
        self.owner.put(&keys.leader, 0)?;
        for key in &keys.holders {
            self.owner.etcd("kv/deleterange", json!({ "key": base64(key) }))?;
        }
        self.check_listeners()?;

        self.owner.etcd("kv/deleterange", self.etcd_range())?;
        self.owner.etcd("auth/user/delete", json!({ "name": self.zone }))?;
        self.owner.etcd("auth/role/delete", json!({ "role": self.zone })).map(drop)
    }

    fn etcd_range(&self) -> Value {
        json!({
            "key": base64(format!("{}/", self.zone)),
            "range_end": base64(format!("{}0", self.zone)),
        })
    }

    fn grant_etcd_permission(&mut self, kind: &str) -> Result<Value> {
        let mut permission = self.etcd_range();
        permission["permType"] = kind.into();
        self.owner.etcd("auth/role/grant", json!({ "name": self.zone, "perm": permission }))
    }

    /// Adds a user who may read and write the zone. Returns the header with the user's token.
    fn add_etcd_user(&mut self) -> Result<String> {
        let name = self.zone.clone();
        self.owner.etcd(
            "auth/user/add",
            json!({ "name": name, "hashedPassword": password_hash(&name) }),
        )?;
        self.owner.etcd("auth/role/add", json!({ "name": name }))?;
        self.owner.etcd("auth/user/grant", json!({ "user": name, "role": name }))?;
        self.grant_etcd_permission("READWRITE")?;
        self.owner.authenticate(&name, &name)
    }

    fn revoke_in_etcd(&mut self) -> Result<()> {
        let name = self.zone.clone();
        let (path, request) = match self.revocation {
            Revocation::EnableAuth => return self.owner.enable_auth(),
            Revocation::AllowOnlyWrites => return self.grant_etcd_permission("WRITE").map(drop),
            Revocation::DeleteUser => ("auth/user/delete", json!({ "name": name })),
            Revocation::ChangePassword => (
                "auth/user/changepw",
                json!({ "name": name, "hashedPassword": password_hash("other") }),
            ),
            Revocation::RevokeRole => ("auth/user/revoke", json!({ "name": name, "role": name })),
            Revocation::DeleteRole => ("auth/role/delete", json!({ "role": name })),
            Revocation::RevokePermission => {
                let mut request = self.etcd_range();
                request["role"] = name.into();
                ("auth/role/revoke", request)
            }
            _ => return Ok(()),
        };
        self.owner.etcd(path, request).map(drop)
    }

    fn consul_policy(&self, access: &str) -> Value {
        let rule = |kind| format!("{kind}_prefix \"{}\" {{ policy = \"{access}\" }}\n", self.zone);
        json!({
            "Name": self.zone,
            "Rules": (["key", "node", "service", "event"].map(rule).concat()),
        })
    }

    fn run_consul(&mut self) -> Result<()> {
        let zone = self.zone.clone();
        let link = json!([{ "Name": zone }]);
        let policy = self.owner.consul("PUT", "acl/policy", self.consul_policy("read"))?;
        let role =
            self.owner.consul("PUT", "acl/role", json!({ "Name": zone, "Policies": link }))?;
        let token = self.owner.consul("PUT", "acl/token", json!({ "Roles": link }))?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let policy_path = format!("acl/policy/{}", text(&policy["ID"]));
        let role_path = format!("acl/role/{}", text(&role["ID"]));
        let token_path = format!("acl/token/{}", text(&token["AccessorID"]));

        let key_path = format!("kv/{zone}");
        self.owner.consul("PUT", &key_path, Value::Null)?;
        let index = as_number(&self.owner.consul("GET", &key_path, Value::Null)?[0]["ModifyIndex"]);
        let listeners = listeners::consul(&zone, &text(&token["SecretID"]), index, self.rng);
        self.open(listeners)?;

        match self.revocation {
            Revocation::DeleteToken => self.owner.consul("DELETE", &token_path, Value::Null)?,
            Revocation::RevokeRole => {
                self.owner.consul("PUT", &token_path, json!({ "Roles": [] }))?
            }
            Revocation::DeleteRole => self.owner.consul("DELETE", &role_path, Value::Null)?,
            Revocation::DeletePolicy => self.owner.consul("DELETE", &policy_path, Value::Null)?,
            Revocation::DenyInPolicy => {
                self.owner.consul("PUT", &policy_path, self.consul_policy("deny"))?
            }
            _ => Value::Null,
        };

        self.owner.consul("PUT", &key_path, SECRET.into())?;
        self.owner.register(&zone, &zone, 80)?;
        self.owner.consul("PUT", &format!("event/fire/{zone}"), SECRET.into())?;
        self.check_listeners()?;

        self.owner.consul("PUT", "catalog/deregister", json!({ "Node": zone }))?;
        for path in [key_path, token_path, role_path, policy_path] {
            self.owner.consul("DELETE", &path, Value::Null)?;
        }
        Ok(())
    }

    /// A ZooKeeper event has no data, so the secret is in the name of the znode.
    fn run_zk(&mut self) -> Result<()> {
        let parent = format!("/{}", self.zone);
        let child = format!("{parent}/{SECRET}");
        for path in [&parent, &child] {
            self.owner.create(&path[1..], false)?;
            self.set_zk_acl(path, true)?;
        }
        self.open(listeners::zk(&parent))?;

        self.set_zk_acl(&child, self.revocation == Revocation::None)?;
        let _ = self.owner.zk(op::SET_DATA, &child, &[[0; 4], ANY_VERSION].concat())?;
        self.check_listeners()?;

        for path in [&child, &parent] {
            let _ = self.owner.zk(op::DELETE, path, &ANY_VERSION)?;
        }
        Ok(())
    }

    fn set_zk_acl(&mut self, path: &str, can_guest_read: bool) -> Result<()> {
        let mut entries = vec![(ZK_ALL, "digest", digest(&Role::Owner.account()))];
        entries.extend(can_guest_read.then(|| (ZK_READ, "digest", digest(&Role::Guest.account()))));
        let mut record = Vec::new();
        put_acl_entries(&mut record, &entries);
        record.put_i32(-1);

        let result = self.owner.zk(op::SET_ACL, path, &record)?;
        result.map(drop).map_err(|code| anyhow!("setACL of {path} failed with code {code}"))
    }
}
