//! Decides what each client of the admin port may do, and logs the denials.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::{ANYBODY, Identity, Permission, permissions};
use quorate_observe::{Audit, AuditEvent};
use quorate_runtime::clock;
use serde_json::{Value, json};

use super::csrf;
use super::http::{Reply, Request};
use super::token::{self, Token};
use crate::config::{Config, SharedPermissions};

#[derive(Clone)]
pub struct Client {
    pub from: SocketAddr,
    pub identity: Option<Arc<Identity>>,
    /// Whether the client's current request carries the admin token.
    pub has_token: bool,
}

impl Client {
    pub fn audit_event<'a>(&'a self, action: &'a str) -> AuditEvent<'a> {
        let user = match &self.identity {
            Some(identity) if !identity.subject.is_empty() => &*identity.subject,
            _ if self.has_token => token::FILE_NAME,
            _ => ANYBODY,
        };
        AuditEvent { door: "admin", user, from: self.from, action }
    }
}

/// The rules of access. Only this type sees the token and the permissions, and it logs each denial
/// that it returns, except for the first step of the token's challenge.
pub struct Access {
    permissions: SharedPermissions,
    token: Token,
    /// Whether the dashboard may make changes, or `None` for the default. See
    /// `Permissions::allows_dashboard_writes`.
    dashboard_writes: Option<bool>,
    is_tls: bool,
    audit: RefCell<Audit>,
}

impl Access {
    pub fn new(config: &Config, token: Token, is_tls: bool) -> Access {
        Access {
            permissions: config.permissions.clone(),
            token,
            dashboard_writes: config.admin_write,
            is_tls,
            audit: RefCell::default(),
        }
    }

    /// Checks that `client` may call `endpoint`, which requires `permission`.
    pub fn check(
        &self,
        request: &Request,
        client: &Client,
        endpoint: &'static str,
        permission: Permission,
    ) -> Result<(), Reply> {
        self.check_origin(request, client, permission)?;
        match self.is_allowed(client, permission) {
            true => Ok(()),
            false => Err(self.deny(request, client, endpoint, permission)),
        }
    }

    /// Returns the actions that the dashboard may offer to `client`.
    pub fn dashboard_actions(&self, client: &Client) -> Value {
        let is_allowed = |permission| self.is_allowed(client, permission);
        let can_write = self.can_dashboard_write();
        json!({
            "operate": can_write && is_allowed(Permission::Operate),
            "save": can_write && is_allowed(Permission::ReadAll),
            "read": is_allowed(Permission::ReadAll),
            "needs_token": !client.has_token && self.permissions.current().is_by_token(),
        })
    }

    /// Logs the number of denials that the audit log's rate limit has suppressed.
    pub fn log_suppressed(&self) {
        self.audit.borrow_mut().flush(clock::now());
    }

    pub fn log_failed_handshake(&self, client: &Client, reason: &str) {
        self.log_denial(client, ("TLS", b""), "TLS handshake", reason);
    }

    /// Logs a denied action. The audit log limits the rate of lines for each `key` and address.
    fn log_denial(&self, client: &Client, key: (&'static str, &[u8]), action: &str, reason: &str) {
        let log_line = || client.audit_event(action).denial_line(reason);
        self.audit.borrow_mut().log_denial(clock::now(), key, client.from, log_line);
    }

    /// Returns a copy of `client` that records whether `request` carries the admin token.
    pub fn authenticate(&self, client: &Client, request: &Request) -> Client {
        Client { has_token: self.token.accepts(clock::now(), request), ..client.clone() }
    }

    fn can_dashboard_write(&self) -> bool {
        self.permissions.current().allows_dashboard_writes(self.dashboard_writes)
    }

    pub fn is_allowed(&self, client: &Client, permission: Permission) -> bool {
        let permissions = self.permissions.current();
        client.has_token && permissions.is_by_token()
            || permissions.allows(client.identity.as_deref(), permission)
    }

    /// Rejects a request that another site or a health check has caused. See the module `csrf`.
    fn check_origin(
        &self,
        request: &Request,
        client: &Client,
        permission: Permission,
    ) -> Result<(), Reply> {
        let can_write = self.can_dashboard_write();
        let reason =
            csrf::rejection_reason(request, permission, client.from, self.is_tls, can_write);
        let Some(reason) = reason else { return Ok(()) };

        self.log_denial(client, ("browser", b""), &request.line(), &reason);
        Err(Reply::error(403, reason))
    }

    /// Logs that the client lacks `permission`, and returns the reply that tells it so.
    fn deny(
        &self,
        request: &Request,
        client: &Client,
        endpoint: &'static str,
        permission: Permission,
    ) -> Reply {
        let identity = client.identity.as_deref();
        let needs_token =
            permission != Permission::View && self.permissions.current().is_by_token();

        // Do not log a missing token, because the CLI always tries without the token first.
        if !needs_token || !request.token.is_empty() {
            let subject = identity.map_or(&b""[..], |identity| identity.subject.as_bytes());
            let reason = format!("lacks {}", permission.config_key());
            self.log_denial(client, (endpoint, subject), &request.line(), &reason);
        }

        if needs_token {
            return self.token.challenge(clock::now(), permission);
        }
        Reply::error(403, permissions::denied_message(identity, permission, self.is_tls))
    }
}
