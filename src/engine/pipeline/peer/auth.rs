//! How nodes authenticate each other when a connection begins. Each node signs with the key of its
//! data directory. Without encryption, both sides also prove that they have the cluster's secret,
//! without ever sending it.
//!
//! ```text
//! caller                                        callee
//! hello with a signature, and a nonce
//! if there is a secret            ─────────────▶
//!                                 ◀─────────────  challenge: another nonce, proof over both
//! response: proof and signature over
//! both and the hello              ─────────────▶  then its messages
//! ```
//!
//! Without a secret there is no challenge, and messages directly follow the hello. Links are then
//! encrypted or local to this host, so only the recipient of a hello could replay it.
//!
//! An eavesdropper learns nothing that lets it open another link. An active attacker can hijack an
//! existing link, which only TLS prevents.

use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{ClusterId, ConnId, Fingerprint, Nanos, NodeId};
use quorate_replica::{Hello, KeySignature};
use ring::hmac;

use super::dir_key::{DirKey, verify_signature};
use super::secrets::{Nonce, Secrets};
use crate::peer::{AUTH_TIMEOUT, Inbound, LinkState, OPTIONAL_AUTH_TIMEOUT, Peers};

const CHALLENGE_MAGIC: &[u8; 8] = b"quorate?";
pub(super) const RESPONSE_MAGIC: &[u8; 8] = b"quorate!";
/// The callee's nonce begins with this prefix and the callee's node id, so that an attacker cannot
/// pass off the callee's proof as another node's. In release 0.3.0, the whole nonce is random.
const CALLEE_MAGIC: &[u8; 7] = b"callee:";
/// Marks a hello that only one node may accept. The caller's nonce then begins with this prefix and
/// the first `RECIPIENT_LEN` bytes of that node's key fingerprint.
const RECIPIENT_MAGIC: &[u8; 6] = b"tokey:";
const RECIPIENT_LEN: usize = 12;
/// The size of a challenge: `magic u64 | nonce 32 | proof 32`.
const CHALLENGE_LEN: usize = 72;
/// The size of the response to a challenge: `magic u64 | proof 32`. A signature of `SIGNATURE_LEN`
/// bytes follows if the hello was signed.
const RESPONSE_LEN: usize = 40;
const SIGNATURE_LEN: usize = 64;

/// This node's credentials.
#[derive(Debug)]
pub struct Authenticator {
    /// The cluster's secrets, or `None` if links are encrypted or local to this host.
    pub secrets: Option<Secrets>,
    /// The data directory's key, or `None` if the disk was too full to store a key.
    pub key: Option<Arc<DirKey>>,
    nonce_key: hmac::Key,
    nonce_count: u64,
}

fn recipient_prefix(key: Option<Fingerprint>) -> Vec<u8> {
    [RECIPIENT_MAGIC, &key.map_or([0; 16], |key| key.0)[..RECIPIENT_LEN]].concat()
}

impl Default for Authenticator {
    fn default() -> Authenticator {
        Authenticator::new(None, [0; 32])
    }
}

impl Authenticator {
    /// Creates an authenticator without secrets. Nonces are derived from `salt`, which must be
    /// random and new in each boot of each node.
    pub fn new(key: Option<Arc<DirKey>>, salt: [u8; 32]) -> Authenticator {
        Authenticator {
            secrets: None,
            key,
            nonce_key: hmac::Key::new(hmac::HMAC_SHA256, &salt),
            nonce_count: 0,
        }
    }

    /// Returns a nonce that never repeats and cannot be predicted.
    pub fn next_nonce(&mut self) -> Nonce {
        self.nonce_count += 1;
        let nonce = hmac::sign(&self.nonce_key, &self.nonce_count.to_le_bytes());
        nonce.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn callee_nonce(&mut self, node_id: NodeId) -> Nonce {
        let mut nonce = self.next_nonce();
        nonce[..CALLEE_MAGIC.len()].copy_from_slice(CALLEE_MAGIC);
        nonce[CALLEE_MAGIC.len()] = node_id.0;
        nonce
    }

    /// Adds the nonce and the signature to a hello.
    pub fn sign_hello(&mut self, mut hello: Hello) -> Hello {
        hello.nonce = self.secrets.is_some().then(|| self.next_nonce());
        self.add_signature(hello)
    }

    /// Like `sign_hello`, but only the node with the key `recipient` accepts the hello.
    ///
    /// A non-member chooses the id and the address at which this node dials it. Without this
    /// restriction, the non-member could relay the handshake to the real node with that id, and
    /// then send messages in this node's name.
    pub fn sign_hello_for(&mut self, hello: Hello, recipient: Option<Fingerprint>) -> Hello {
        let mut nonce = self.next_nonce();
        let prefix = recipient_prefix(recipient);
        nonce[..prefix.len()].copy_from_slice(&prefix);
        self.add_signature(Hello { nonce: Some(nonce), ..hello })
    }

    fn is_recipient(&self, hello: &Hello) -> bool {
        let prefix = recipient_prefix(self.key.as_ref().map(|key| key.fingerprint()));
        hello
            .nonce
            .is_none_or(|nonce| !nonce.starts_with(RECIPIENT_MAGIC) || nonce.starts_with(&prefix))
    }

    fn add_signature(&self, mut hello: Hello) -> Hello {
        hello.signature = self.key.as_ref().map(|key| key.sign("hello", &[&signed_bytes(&hello)]));
        hello
    }

    /// Writes the challenge to a caller that has sent a nonce.
    fn write_challenge(
        secrets: &Secrets,
        cluster: ClusterId,
        peer_nonce: &Nonce,
        local_nonce: &Nonce,
        out: &mut Vec<u8>,
    ) {
        let proof = secrets.prove(b"called", &[&cluster.0.to_le_bytes(), peer_nonce, local_nonce]);
        [CHALLENGE_MAGIC, &local_nonce[..], &proof]
            .iter()
            .for_each(|part| out.extend_from_slice(part));
    }

    /// Returns the response to `challenge`, and whether the callee's proof used this node's first
    /// secret. Returns `Ok(None)` if the challenge is incomplete.
    pub fn respond(
        &self,
        hello: &Hello,
        challenge: &[u8],
    ) -> Result<Option<(Vec<u8>, bool)>, &'static str> {
        let Some(challenge) = challenge.first_chunk::<CHALLENGE_LEN>() else { return Ok(None) };
        let (magic, rest) = challenge.split_at(8);
        let (peer_nonce, proof) = rest.split_at(32);
        let local_nonce = hello.nonce.as_ref().expect("a node with a secret shows a nonce");
        let parts: [&[u8]; 3] = [&hello.cluster.0.to_le_bytes(), local_nonce, peer_nonce];
        let matched_secret =
            self.secrets.as_ref().and_then(|secrets| secrets.verify(b"called", &parts, proof));
        let Some(matched_secret) = matched_secret.filter(|_| magic == CHALLENGE_MAGIC) else {
            return Err("the dialled node does not have this cluster's secret");
        };
        if peer_nonce.strip_prefix(CALLEE_MAGIC).is_some_and(|rest| rest[0] != hello.to.0) {
            return Err("the process at the dialled address has relayed the proof of another node");
        }
        let parts: [&[u8]; 3] = [local_nonce, peer_nonce, &hello.auth_input()];
        let mut response = [RESPONSE_MAGIC, &matched_secret.prove(b"caller", &parts)[..]].concat();
        response.extend(self.key.iter().flat_map(|key| key.sign("caller", &parts).signature));
        Ok(Some((response, matched_secret.is_first)))
    }

    /// Consumes and verifies the response to the challenge that carried `local_nonce`. Returns
    /// `Ok(None)` if more input is needed. Otherwise the inner `Option` holds the fingerprint of
    /// the caller's key, if the caller has signed.
    fn verify_response(
        secrets: &Secrets,
        hello: &Hello,
        local_nonce: &Nonce,
        input: &mut &[u8],
    ) -> Result<Option<Option<Fingerprint>>, &'static str> {
        let length = RESPONSE_LEN + hello.signature.map_or(0, |_| SIGNATURE_LEN);
        let Some((response, rest)) = input.split_at_checked(length) else { return Ok(None) };
        let (magic, proof) = response[..RESPONSE_LEN].split_at(8);
        let peer_nonce = hello.nonce.as_ref().expect("only a caller with a nonce is challenged");
        let parts: [&[u8]; 3] = [peer_nonce, local_nonce, &hello.auth_input()];
        if magic != RESPONSE_MAGIC || secrets.verify(b"caller", &parts, proof).is_none() {
            return Err("it does not have this cluster's secret");
        }
        let key = match (&hello.signature, response[RESPONSE_LEN..].first_chunk()) {
            (Some(signed), Some(signature)) => {
                let signed = KeySignature { signature: *signature, ..*signed };
                Some(verify_signature(&signed, "caller", &parts).ok_or(BAD_SIGNATURE)?)
            }
            _ => None,
        };
        *input = rest;
        Ok(Some(key))
    }
}

const BAD_SIGNATURE: &str = "its signature does not match the key that it presents";

/// The bytes that a hello's signature covers.
fn signed_bytes(hello: &Hello) -> Vec<u8> {
    [&hello.nonce.unwrap_or_default()[..], &hello.auth_input()].concat()
}

/// Verifies the signature of a hello when no challenge follows. Returns the fingerprint of the
/// signing key, if the hello is signed.
fn verify_hello(hello: &Hello) -> Result<Option<Fingerprint>, &'static str> {
    let Some(signed) = &hello.signature else { return Ok(None) };
    verify_signature(signed, "hello", &[&signed_bytes(hello)]).ok_or(BAD_SIGNATURE).map(Some)
}

impl Peers {
    pub(super) fn on_dialled(&mut self, now: Nanos, id: NodeId, conn: ConnId, net: &mut impl Net) {
        self.connection_count += 1;
        let hello = Hello {
            cluster: self.cluster,
            from: self.member_id,
            to: id,
            peer_state: self.peer_state,
            connection_seq: self.connection_count,
            address: self.address.or(self.listen_addr),
            nonce: None,
            signature: None,
        };
        let link = self.links.get_mut(&id).expect("found by its token");
        let hello = if link.is_non_member {
            self.auth.sign_hello_for(hello, link.recipient)
        } else {
            self.auth.sign_hello(hello)
        };
        link.state = LinkState::Up(conn);
        link.outbox.clear();
        link.is_sending = true;
        link.has_sent_address = self.address.is_some();
        let mut buffer = std::mem::take(&mut link.spare_buffer);
        buffer.clear();
        hello.encode(&mut buffer);
        net.send(conn, buffer);
        if let Some(secrets) = &self.auth.secrets {
            let timeout = if secrets.is_optional && !link.has_secret {
                OPTIONAL_AUTH_TIMEOUT
            } else {
                AUTH_TIMEOUT
            };
            link.state = LinkState::Authenticating { conn, deadline: now.plus(timeout) };
            link.handshake = Some((hello, Vec::new()));
        } else {
            self.activate_link(id, conn, Vec::new());
        }
    }

    /// Handles bytes received on an outbound link, where the peer only ever sends a challenge.
    /// Returns false if `conn` is not a link.
    pub(super) fn on_challenge_bytes(
        &mut self,
        now: Nanos,
        conn: ConnId,
        bytes: &[u8],
        net: &mut impl Net,
    ) -> bool {
        let Some(id) = self.node_by_conn(conn) else { return false };
        let link = self.links.get_mut(&id).expect("found by its connection");
        link.has_secret = true;
        let Some((hello, challenge)) = &mut link.handshake else { return true };
        challenge.extend_from_slice(bytes);
        match self.auth.respond(hello, challenge) {
            Ok(None) => {}
            Ok(Some((response, is_first))) => {
                if !is_first
                    && let Some(suppressed) =
                        self.log_throttle.record(now, "older secret", link.ip())
                {
                    tracing::warn!(peer = %id, address = link.address, suppressed, "the peer \
                        authenticated with a later secret of this node's --peer-secret, not with \
                        the first");
                }
                self.activate_link(id, conn, response);
            }
            Err(error) => {
                if let Some(suppressed) = self.log_throttle.record(now, error, link.ip()) {
                    tracing::warn!(peer = %id, address = link.address, error, suppressed, "a link is closed");
                }
                net.close(conn);
                self.on_link_lost(now, id, false);
            }
        }
        true
    }

    /// Reads and verifies the hello of a node that has dialled this node. Returns the hello and the
    /// fingerprint of the caller's key, or `Ok(None)` if more input is needed.
    pub(super) fn read_hello(
        &mut self,
        inbound: &mut Inbound,
        input: &mut &[u8],
    ) -> Result<Option<(Hello, Option<Fingerprint>)>, &'static str> {
        // The first call reads the hello. If both sides have a secret, that call sends a challenge,
        // and a later call reads the response.
        if inbound.challenge.is_none() {
            let Some(hello) = Hello::decode(input)? else { return Ok(None) };
            if !self.is_certificate_valid_for(
                inbound.identity.as_deref(),
                hello.from.id,
                inbound.address,
            ) {
                return Err(
                    "its certificate does not name the node that it claims to be, or that node's \
                     host",
                );
            }
            if hello.cluster != self.cluster {
                return Err("it belongs to another cluster");
            }
            if hello.from.id == self.member_id.id {
                return Err(
                    "it claims to be this node: another process runs with this node's id, stop it",
                );
            }
            if hello.to != self.member_id.id {
                return Err(
                    "it expects another node at this address; check the members' addresses",
                );
            }
            if !self.auth.is_recipient(&hello) {
                return Err(
                    "its hello is meant for a node with another key; check for another process \
                     with this node's id",
                );
            }
            let is_optional = self.auth.secrets.as_ref().is_none_or(|secrets| secrets.is_optional);
            let peer_nonce = match hello.nonce.filter(|_| self.auth.secrets.is_some()) {
                Some(peer_nonce) => peer_nonce,
                None if is_optional => return Ok(Some((hello, verify_hello(&hello)?))),
                None => {
                    return Err("it does not offer to prove that it has the cluster's secret \
                         (--peer-secret)");
                }
            };
            let local_nonce = self.auth.callee_nonce(self.member_id.id);
            let secrets = self.auth.secrets.as_ref().expect("a challenge requires a secret");
            Authenticator::write_challenge(
                secrets,
                self.cluster,
                &peer_nonce,
                &local_nonce,
                &mut inbound.reply,
            );
            inbound.challenge = Some((hello, local_nonce));
        }
        let (Some((hello, local_nonce)), Some(secrets)) = (&inbound.challenge, &self.auth.secrets)
        else {
            return Ok(None);
        };
        Ok(Authenticator::verify_response(secrets, hello, local_nonce, input)?
            .map(|key| (*hello, key)))
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::BootCount;

    use super::*;
    use crate::peer::tests::hello;

    fn authenticator(secrets: &str, seed: u8) -> Authenticator {
        let secrets = Some(Secrets::new(secrets.as_bytes(), false).unwrap());
        Authenticator {
            secrets,
            ..Authenticator::new(Some(Arc::new(DirKey::from_seed(&[seed; 32]))), [seed; 32])
        }
    }

    fn handshake(
        caller: &str,
        callee: &str,
        tamper: impl Fn(&mut Hello),
    ) -> Result<(), &'static str> {
        let mut caller = authenticator(caller, 1);
        let mut callee = authenticator(callee, 2);
        let mut hello = caller.sign_hello(hello(2, 3));
        let local_nonce = callee.next_nonce();
        let mut challenge = Vec::new();
        let secrets = callee.secrets.as_ref().unwrap();
        Authenticator::write_challenge(
            secrets,
            hello.cluster,
            &hello.nonce.unwrap(),
            &local_nonce,
            &mut challenge,
        );
        assert_eq!(caller.respond(&hello, &challenge[..71]), Ok(None));
        let (response, _) = caller.respond(&hello, &challenge)?.unwrap();
        tamper(&mut hello);
        assert_eq!(
            Authenticator::verify_response(secrets, &hello, &local_nonce, &mut &response[..103]),
            Ok(None)
        );
        let with_trailer = [&response[..], b"x"].concat();
        let mut input = &with_trailer[..];
        let key = Authenticator::verify_response(secrets, &hello, &local_nonce, &mut input)?
            .expect("a complete response");
        assert_eq!((key, input), (caller.key.map(|key| key.fingerprint()), &b"x"[..]));
        Ok(())
    }

    const OLD_SECRET: &str = "the secret of old";
    const NEW_SECRET: &str = "the secret to come";

    #[test]
    fn a_proof_needs_the_secret_and_covers_the_hello() {
        assert_eq!(handshake(OLD_SECRET, OLD_SECRET, |_| {}), Ok(()));
        assert!(handshake(NEW_SECRET, OLD_SECRET, |_| {}).is_err());
        assert!(handshake(OLD_SECRET, OLD_SECRET, |hello| hello.from.id = NodeId(3)).is_err());
        assert!(
            handshake(OLD_SECRET, OLD_SECRET, |hello| hello.peer_state.boot = BootCount(2))
                .is_err()
        );
        let other_signature = DirKey::from_seed(&[3; 32]).sign("hello", &[]);
        let result =
            handshake(OLD_SECRET, OLD_SECRET, |hello| hello.signature = Some(other_signature));
        assert_eq!(result, Err(BAD_SIGNATURE));
        let mut auth = authenticator(OLD_SECRET, 1);
        assert_ne!(auth.next_nonce(), auth.next_nonce());
    }

    #[test]
    fn a_hello_without_a_challenge_is_signed_as_a_whole() {
        let mut auth = Authenticator { secrets: None, ..authenticator(OLD_SECRET, 1) };
        let hello = auth.sign_hello(hello(2, 3));
        assert_eq!(verify_hello(&hello), Ok(auth.key.map(|key| key.fingerprint())));
        assert_eq!(verify_hello(&Hello { connection_seq: 4, ..hello }), Err(BAD_SIGNATURE));
        assert_eq!(verify_hello(&Hello { signature: None, ..hello }), Ok(None));
    }

    /// In each step of a rotation, some nodes already have the new list of secrets and other nodes
    /// do not.
    #[test]
    fn handshake_succeeds_during_secret_rotation() {
        let [old_first, new_first] =
            [format!("{OLD_SECRET}\n{NEW_SECRET}\n"), format!("{NEW_SECRET}\n{OLD_SECRET}")];
        let steps = [OLD_SECRET, &old_first, &new_first, NEW_SECRET];
        for step in steps.windows(2) {
            for [caller, callee] in [[0, 1], [1, 0]] {
                assert_eq!(handshake(step[caller], step[callee], |_| {}), Ok(()), "{step:?}");
            }
        }
        assert!(handshake(steps[0], steps[3], |_| {}).is_err());
        assert!(
            Secrets::new(b"the secret of old\nshort", false).is_err()
                && Secrets::new(b"\n", false).is_err()
        );
    }
}
