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

use quorate_base::{Fingerprint, NodeId};
use quorate_replica::{Hello, KeySignature};
use ring::hmac;

use super::dir_key::{DirKey, verify_signature};
use super::secrets::{Nonce, Secrets};

const CHALLENGE_MAGIC: &[u8; 8] = b"quorate?";
pub(super) const RESPONSE_MAGIC: &[u8; 8] = b"quorate!";
/// The callee's nonce begins with this prefix and the callee's node id, so that an attacker cannot
/// pass off the callee's proof as another node's.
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

const BAD_SIGNATURE: &str = "its signature does not match the key that it presents";

/// A caller's hello, and the nonce that this node has challenged it with.
#[derive(Debug)]
pub(super) struct Challenge {
    hello: Hello,
    nonce: Nonce,
}

/// A hello whose proof and signature are valid.
#[derive(Debug, PartialEq)]
pub(super) struct VerifiedHello {
    pub hello: Hello,
    /// The fingerprint of the caller's key, if the caller has signed.
    pub key: Option<Fingerprint>,
}

impl VerifiedHello {
    /// Verifies the signature of a hello when no challenge follows.
    pub fn from_signature(hello: Hello) -> Result<VerifiedHello, &'static str> {
        let verify = |signed| {
            verify_signature(&signed, "hello", &[&signed_bytes(&hello)]).ok_or(BAD_SIGNATURE)
        };
        let key = hello.signature.map(verify).transpose()?;
        Ok(VerifiedHello { hello, key })
    }
}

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

    /// The fingerprint of this node's key.
    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        self.key.as_deref().map(DirKey::fingerprint)
    }

    /// Whether this node has a secret, but also accepts peers without one.
    pub(super) fn is_secret_optional(&self) -> bool {
        self.secrets.as_ref().is_some_and(|secrets| secrets.is_optional)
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

    // The caller's side.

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

    fn add_signature(&self, mut hello: Hello) -> Hello {
        hello.signature = self.key.as_ref().map(|key| key.sign("hello", &[&signed_bytes(&hello)]));
        hello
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

    // The callee's side.

    /// Fails if the hello was signed with `sign_hello_for` for another node.
    pub(super) fn check_recipient(&self, hello: &Hello) -> Result<(), &'static str> {
        if let Some(nonce) = hello.nonce
            && nonce.starts_with(RECIPIENT_MAGIC)
            && !nonce.starts_with(&recipient_prefix(self.fingerprint()))
        {
            return Err(
                "its hello is meant for a node with another key; check for another process with \
                 this node's id",
            );
        }
        Ok(())
    }

    /// Writes a challenge to `out` if both sides have a secret. Returns `Ok(None)` if the caller
    /// needs no proof. The hello must name this cluster, and this node as the callee.
    pub(super) fn challenge(
        &mut self,
        hello: Hello,
        out: &mut Vec<u8>,
    ) -> Result<Option<Challenge>, &'static str> {
        let Some(secrets) = self.secrets.clone() else { return Ok(None) };
        let peer_nonce = match hello.nonce {
            Some(peer_nonce) => peer_nonce,
            None if secrets.is_optional => return Ok(None),
            None => {
                return Err(
                    "it does not offer to prove that it has the cluster's secret (--peer-secret)",
                );
            }
        };

        let nonce = self.callee_nonce(hello.to);
        let proof =
            secrets.prove(b"called", &[&hello.cluster.0.to_le_bytes(), &peer_nonce, &nonce]);
        out.extend_from_slice(CHALLENGE_MAGIC);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(&proof);
        Ok(Some(Challenge { hello, nonce }))
    }

    /// Consumes and verifies the response to a challenge. Returns `Ok(None)` if more input is
    /// needed.
    pub(super) fn verify_response(
        &self,
        Challenge { hello, nonce }: &Challenge,
        input: &mut &[u8],
    ) -> Result<Option<VerifiedHello>, &'static str> {
        let secrets = self.secrets.as_ref().expect("a challenge requires a secret");
        let length = RESPONSE_LEN + hello.signature.map_or(0, |_| SIGNATURE_LEN);
        let Some((response, rest)) = input.split_at_checked(length) else { return Ok(None) };

        let (magic, proof) = response[..RESPONSE_LEN].split_at(8);
        let peer_nonce = hello.nonce.as_ref().expect("only a caller with a nonce is challenged");
        let parts: [&[u8]; 3] = [peer_nonce, nonce, &hello.auth_input()];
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
        Ok(Some(VerifiedHello { hello: *hello, key }))
    }
}

/// The bytes that a hello's signature covers.
fn signed_bytes(hello: &Hello) -> Vec<u8> {
    [&hello.nonce.unwrap_or_default()[..], &hello.auth_input()].concat()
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
        let hello = caller.sign_hello(hello(2, 3));
        let mut bytes = Vec::new();
        let mut challenge = callee.challenge(hello, &mut bytes)?.expect("both have a secret");

        assert_eq!(caller.respond(&hello, &bytes[..71]), Ok(None));
        let (response, _) = caller.respond(&hello, &bytes)?.unwrap();

        tamper(&mut challenge.hello);
        assert_eq!(callee.verify_response(&challenge, &mut &response[..103]), Ok(None));
        let with_trailer = [&response[..], b"x"].concat();
        let mut input = &with_trailer[..];
        let verified =
            callee.verify_response(&challenge, &mut input)?.expect("a complete response");
        assert_eq!((verified.key, input), (caller.fingerprint(), &b"x"[..]));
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
        let verify_hello =
            |hello| VerifiedHello::from_signature(hello).map(|verified| verified.key);
        assert_eq!(verify_hello(hello), Ok(auth.fingerprint()));
        assert_eq!(verify_hello(Hello { connection_seq: 4, ..hello }), Err(BAD_SIGNATURE));
        assert_eq!(verify_hello(Hello { signature: None, ..hello }), Ok(None));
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
