//! Authenticates a connection with auth packets or SASL, and enforces the required schemes.

use quorate_api::Rate;
use quorate_api::door::Cx;

use super::audit::log_success;
use super::auth::{self, AuthResult};
use super::sasl::{SaslSuccess, challenge};
use super::session::Session;
use super::{Zk, accounts};
use crate::realm::acl::Scheme;
use crate::realm::jute::{Reader, Write as _};
use crate::realm::ops::code;

impl Session {
    /// Whether the client has authenticated with one of the required schemes, or no scheme is
    /// required.
    pub(super) fn has_required_auth(&self, door: &Zk) -> bool {
        let schemes = &door.config.required_schemes;
        schemes.is_empty() || self.ids().iter().any(|(scheme, _)| schemes.contains(&scheme))
    }

    pub(super) fn on_auth(&mut self, door: &mut Zk, cx: &mut Cx<'_>, record: &[u8]) -> bool {
        let now = cx.now;
        let mut reader = Reader::new(record);
        let (Ok(_), Ok(scheme), Ok(credentials)) = (reader.i32(), reader.bytes(), reader.bytes())
        else {
            return false;
        };

        let address = self.stats.remote_addr.ip().to_canonical().to_string();
        let super_digest = door.config.super_digest.as_deref();
        let scheme = scheme.unwrap_or_default();
        let credentials = credentials.unwrap_or_default();
        cx.meter().charge_each(Rate::PARSE, credentials.len() + self.ids.bytes().len());
        let result = auth::authenticate(
            scheme,
            credentials,
            address.as_bytes(),
            super_digest,
            &mut self.ids,
        );

        match result {
            AuthResult::Accepted => {}
            AuthResult::Superuser => {
                accounts::set_superuser(cx);
                log_success(self, "auth", b"super", "authenticated as superuser")
            }
            AuthResult::WrongSuperPassword => {
                door.log_denial(self, now, "auth", b"super", "wrong password for the superuser");
            }
            AuthResult::Rejected => {
                door.log_denial(self, now, "auth", scheme, "unsupported scheme, or too many ids")
            }
        }
        result != AuthResult::Rejected
    }

    /// Runs one step of a SASL login, and returns the error code and the body of the response. If
    /// no SASL users are configured, the body is a null token, as in ZooKeeper.
    pub(super) fn on_sasl(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        record: &[u8],
    ) -> (i32, Vec<u8>) {
        let now = cx.now;
        let mut body = Vec::new();
        let Some(users) = door.users.clone() else {
            door.log_denial(self, now, "sasl", b"", "SASL is not configured; see --zk-sasl");
            body.put_nullable(None);
            return (code::OK, body);
        };

        let token = Reader::new(record).bytes().ok().flatten().unwrap_or_default();
        cx.meter().charge_each(Rate::PARSE, token.len());
        let result = match self.nonce.take() {
            None if token.is_empty() => {
                let nonce = users.nonce();
                body.put_bytes(challenge(&nonce).as_bytes());
                self.nonce = Some(nonce.into());
                return (code::OK, body);
            }
            None => Err("a response without a challenge"),
            Some(nonce) => users.verify(&nonce, token),
        };

        let is_super = |user: &str| door.config.sasl_super.as_deref() == Some(user);
        match result {
            Ok(SaslSuccess { user, reply }) if self.ids.add(Scheme::Sasl, user.as_bytes()) => {
                if is_super(&user) && self.ids.add(Scheme::Super, b"") {
                    log_success(self, "sasl", user.as_bytes(), "authenticated as superuser");
                }
                cx.mark_authenticated();
                accounts::set_sasl_user(cx, &user);
                body.put_bytes(&reply);
                (code::OK, body)
            }
            result => {
                door.log_denial(self, now, "sasl", b"", result.err().unwrap_or("too many ids"));
                door.edge_stats().auth_failures.add(1);
                body.put_nullable(None);
                let is_required = door.config.required_schemes.contains(&Scheme::Sasl);
                (if is_required { code::AUTH_REQUIRED } else { code::AUTH_FAILED }, body)
            }
        }
    }

    pub(super) fn who_am_i(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_i32(self.ids().iter().count() as i32);
        for (scheme, id) in self.ids().iter() {
            body.put_bytes(scheme.name());
            body.put_bytes(if scheme == Scheme::Digest { auth::user_name(id) } else { id });
        }
        body
    }
}
