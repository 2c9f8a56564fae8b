//! How nodes authenticate each other when a connection begins. Each node signs with the key of its data directory. Without
//! encryption, both sides also prove that they have the cluster's secret, without ever sending it.
//!
//! ```text
//! caller                                        callee
//! hello with a signature, and a nonce
//! if there is a secret            ─────────────▶
//!                                 ◀─────────────  challenge: another nonce, proof over both
//! answer: proof and signature over
//! both and the hello              ─────────────▶  then its messages
//! ```
//!
//! Without a secret there is no challenge, and the messages follow the hello. Only the node that received a
//! hello could replay it: links are then encrypted, or do not leave this host.
//!
//! An eavesdropper learns nothing that opens another link. An attacker who can change the traffic can take over an existing link:
//! only TLS protects from that.

use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{ClusterId, ConnId, Fingerprint, Nanos, NodeId};
use quorate_replica::{Hello, Signed};
use ring::hmac;

use super::dir_key::{DirKey, signer};
use super::secrets::Secrets;
use crate::peer::{Inlet, Peers};

pub type Nonce = [u8; 32];

const CHALLENGE_MAGIC: &[u8; 8] = b"quorate?";
pub(super) const ANSWER_MAGIC: &[u8; 8] = b"quorate!";
/// The callee's nonce begins with this and its id, so its proof cannot be relayed as that of another node. In release 0.3.0, the
/// whole nonce is random.
const CALLEE_MAGIC: &[u8; 7] = b"callee:";
/// `magic u64 | nonce 32 | proof 32`
const CHALLENGE: usize = 72;
/// `magic u64 | proof 32`, then `signature 64` if the hello had one.
const ANSWER: usize = 40;
const SIGNATURE: usize = 64;

/// This node's credentials.
#[derive(Debug)]
pub struct Proofs {
    /// `None`: links are encrypted, or do not leave this host.
    pub secrets: Option<Secrets>,
    /// `None`: there was no room for one in the data directory.
    pub key: Option<Arc<DirKey>>,
    nonces: hmac::Key,
    drawn: u64,
}

impl Default for Proofs {
    fn default() -> Proofs {
        Proofs::new(None, [0; 32])
    }
}

impl Proofs {
    /// `salt` is random, and new in each boot of each node.
    pub fn new(key: Option<Arc<DirKey>>, salt: [u8; 32]) -> Proofs {
        Proofs { secrets: None, key, nonces: hmac::Key::new(hmac::HMAC_SHA256, &salt), drawn: 0 }
    }

    /// Returns a nonce that never repeats and cannot be predicted.
    pub fn nonce(&mut self) -> Nonce {
        self.drawn += 1;
        let nonce = hmac::sign(&self.nonces, &self.drawn.to_le_bytes());
        nonce.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn callee_nonce(&mut self, me: NodeId) -> Nonce {
        let mut nonce = self.nonce();
        nonce[..CALLEE_MAGIC.len()].copy_from_slice(CALLEE_MAGIC);
        nonce[CALLEE_MAGIC.len()] = me.0;
        nonce
    }

    /// Adds the nonce and the signature to a hello.
    pub fn sign(&mut self, mut hello: Hello) -> Hello {
        hello.nonce = self.secrets.is_some().then(|| self.nonce());
        hello.signed = self.key.as_ref().map(|key| key.sign("hello", &[&signed_bytes(&hello)]));
        hello
    }

    /// Writes the challenge to a caller that has sent a nonce.
    fn challenge(secrets: &Secrets, cluster: ClusterId, theirs: &Nonce, ours: &Nonce, out: &mut Vec<u8>) {
        let proof = secrets.prove(b"called", &[&cluster.0.to_le_bytes(), theirs, ours]);
        [CHALLENGE_MAGIC, &ours[..], &proof].iter().for_each(|part| out.extend_from_slice(part));
    }

    /// Returns the caller's answer to `challenge`, and whether the callee has used the first secret of this node for its proof.
    /// Returns `None` if the challenge is not complete yet.
    pub fn answer(&self, hello: &Hello, challenge: &[u8]) -> Result<Option<(Vec<u8>, bool)>, &'static str> {
        let Some(challenge) = challenge.first_chunk::<CHALLENGE>() else { return Ok(None) };
        let (magic, rest) = challenge.split_at(8);
        let (theirs, proof) = rest.split_at(32);
        let ours = hello.nonce.as_ref().expect("a node with a secret shows a nonce");
        let parts: [&[u8]; 3] = [&hello.cluster.0.to_le_bytes(), ours, theirs];
        let proven = self.secrets.as_ref().and_then(|secrets| secrets.by_which(b"called", &parts, proof));
        let Some(proven) = proven.filter(|_| magic == CHALLENGE_MAGIC) else {
            return Err("the dialled node does not have this cluster's secret");
        };
        if theirs.strip_prefix(CALLEE_MAGIC).is_some_and(|rest| rest[0] != hello.to.0) {
            return Err("the process at the dialled address has relayed the proof of another node");
        }
        let parts: [&[u8]; 3] = [ours, theirs, &hello.named()];
        let mut answer = [ANSWER_MAGIC, &proven.answer(b"caller", &parts)[..]].concat();
        answer.extend(self.key.iter().flat_map(|key| key.sign("caller", &parts).signature));
        Ok(Some((answer, proven.is_first)))
    }

    /// Takes the answer to the nonce `ours` from the input, and returns the key that has signed it. `Ok(None)`: wait for more.
    fn check(
        secrets: &Secrets,
        hello: &Hello,
        ours: &Nonce,
        input: &mut &[u8],
    ) -> Result<Option<Option<Fingerprint>>, &'static str> {
        let length = ANSWER + hello.signed.map_or(0, |_| SIGNATURE);
        let Some((answer, rest)) = input.split_at_checked(length) else { return Ok(None) };
        let (magic, proof) = answer[..ANSWER].split_at(8);
        let theirs = hello.nonce.as_ref().expect("only a caller with a nonce is challenged");
        let parts: [&[u8]; 3] = [theirs, ours, &hello.named()];
        if magic != ANSWER_MAGIC || secrets.by_which(b"caller", &parts, proof).is_none() {
            return Err("it does not have this cluster's secret");
        }
        let key = match (&hello.signed, answer[ANSWER..].first_chunk()) {
            (Some(signed), Some(signature)) => {
                let signed = Signed { signature: *signature, ..*signed };
                Some(signer(&signed, "caller", &parts).ok_or(FORGED)?)
            }
            _ => None,
        };
        *input = rest;
        Ok(Some(key))
    }
}

const FORGED: &str = "its signature does not match the key that it presents";

/// The bytes that a hello's signature covers.
fn signed_bytes(hello: &Hello) -> Vec<u8> {
    [&hello.nonce.unwrap_or_default()[..], &hello.named()].concat()
}

/// Returns the key that has signed a hello, if there is no challenge.
fn signer_of(hello: &Hello) -> Result<Option<Fingerprint>, &'static str> {
    let Some(signed) = &hello.signed else { return Ok(None) };
    signer(signed, "hello", &[&signed_bytes(hello)]).ok_or(FORGED).map(Some)
}

impl Peers {
    /// Takes bytes on a connection that this node has dialled: only a proof is ever sent there. Returns false for other
    /// connections.
    pub(super) fn on_proof(&mut self, now: Nanos, conn: ConnId, bytes: &[u8], net: &mut impl Net) -> bool {
        let Some(id) = self.by_conn(conn) else { return false };
        let link = self.links.get_mut(&id).expect("found by its connection");
        let Some((hello, latest_calls)) = &mut link.greeting else { return true };
        latest_calls.extend_from_slice(bytes);
        match self.proofs.answer(hello, latest_calls) {
            Ok(None) => {}
            Ok(Some((answer, is_first))) => {
                if !is_first && let Some(more) = self.throttle.event(now, "older secret", link.ip()) {
                    tracing::warn!(peer = %id, address = link.address, more, "the peer authenticated with a later secret \
                        of this node's --peer-secret, not with the first");
                }
                self.open(id, conn, answer);
            }
            Err(why) => {
                if let Some(more) = self.throttle.event(now, why, link.ip()) {
                    tracing::warn!(peer = %id, address = link.address, why, more, "a link is closed");
                }
                net.close(conn);
                self.on_link_lost(now, id, false);
            }
        }
        true
    }

    /// Returns the caller's hello and its key, once they are verified.
    pub(super) fn take_hello(
        &mut self,
        inlet: &mut Inlet,
        input: &mut &[u8],
    ) -> Result<Option<(Hello, Option<Fingerprint>)>, &'static str> {
        if inlet.asked.is_none() {
            let Some(hello) = Hello::take(input)? else { return Ok(None) };
            if !self.speaks_for(inlet.by.as_deref(), hello.from.id, inlet.address) {
                return Err(
                    "its certificate does not name the node that it claims to be, or that node's host",
                );
            }
            if hello.cluster != self.cluster {
                return Err("it belongs to another cluster");
            }
            if hello.from.id == self.me.id {
                return Err("it claims to be this node: another process runs with this node's id, stop it");
            }
            if hello.to != self.me.id {
                return Err("it expects another node at this address; check the members' addresses");
            }
            let is_optional = self.proofs.secrets.as_ref().is_none_or(|secrets| secrets.is_optional);
            let theirs = match hello.nonce.filter(|_| self.proofs.secrets.is_some()) {
                Some(theirs) => theirs,
                None if is_optional => return Ok(Some((hello, signer_of(&hello)?))),
                None => {
                    return Err(
                        "it does not offer to prove that it has the cluster's secret (--peer-secret)",
                    );
                }
            };
            let ours = self.proofs.callee_nonce(self.me.id);
            let secrets = self.proofs.secrets.as_ref().expect("there is no challenge without");
            Proofs::challenge(secrets, self.cluster, &theirs, &ours, &mut inlet.reply);
            inlet.asked = Some((hello, ours));
        }
        let (Some((hello, ours)), Some(secrets)) = (&inlet.asked, &self.proofs.secrets) else {
            return Ok(None);
        };
        Ok(Proofs::check(secrets, hello, ours, input)?.map(|key| (*hello, key)))
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::{BootCount, Epoch, Incarnation, Index, MemberId};
    use quorate_replica::Standing;

    use super::*;

    fn proofs(secrets: &str, seed: u8) -> Proofs {
        let secrets = Some(Secrets::new(secrets.as_bytes(), false).unwrap());
        Proofs { secrets, ..Proofs::new(Some(Arc::new(DirKey::from_seed(&[seed; 32]))), [seed; 32]) }
    }

    fn hello() -> Hello {
        Hello {
            cluster: ClusterId(3),
            from: MemberId { id: NodeId(1), incarnation: Incarnation(1) },
            to: NodeId(2),
            standing: Standing { boot: BootCount(9), promised: Epoch(7), last: Index(5), newest: 3 },
            call: 3,
            address: None,
            nonce: None,
            signed: None,
        }
    }

    fn greet(caller: &str, called: &str, spoil: impl Fn(&mut Hello)) -> Result<(), &'static str> {
        let (mut caller, mut called) = (proofs(caller, 1), proofs(called, 2));
        let mut hello = caller.sign(hello());
        let (ours, mut challenge) = (called.nonce(), Vec::new());
        let secrets = called.secrets.as_ref().unwrap();
        Proofs::challenge(secrets, hello.cluster, &hello.nonce.unwrap(), &ours, &mut challenge);
        assert_eq!(caller.answer(&hello, &challenge[..71]), Ok(None));
        let (answer, _) = caller.answer(&hello, &challenge)?.unwrap();
        spoil(&mut hello);
        assert_eq!(Proofs::check(secrets, &hello, &ours, &mut &answer[..103]), Ok(None));
        let more = [&answer[..], b"x"].concat();
        let mut input = &more[..];
        let key = Proofs::check(secrets, &hello, &ours, &mut input)?.expect("a whole answer");
        assert_eq!((key, input), (caller.key.map(|key| key.fingerprint()), &b"x"[..]));
        Ok(())
    }

    const OLD: &str = "the secret of old";
    const NEW: &str = "the secret to come";

    #[test]
    fn a_proof_needs_the_secret_and_covers_the_hello() {
        assert_eq!(greet(OLD, OLD, |_| {}), Ok(()));
        assert!(greet(NEW, OLD, |_| {}).is_err());
        assert!(greet(OLD, OLD, |hello| hello.from.id = NodeId(3)).is_err());
        assert!(greet(OLD, OLD, |hello| hello.standing.boot = BootCount(1)).is_err());
        let other = DirKey::from_seed(&[3; 32]).sign("hello", &[]);
        assert_eq!(greet(OLD, OLD, |hello| hello.signed = Some(other)), Err(FORGED));
        let mut proofs = proofs(OLD, 1);
        assert_ne!(proofs.nonce(), proofs.nonce());
    }

    #[test]
    fn a_hello_without_a_challenge_is_signed_as_a_whole() {
        let mut proofs = Proofs { secrets: None, ..proofs(OLD, 1) };
        let hello = proofs.sign(hello());
        assert_eq!(signer_of(&hello), Ok(proofs.key.map(|key| key.fingerprint())));
        assert_eq!(signer_of(&Hello { call: 4, ..hello }), Err(FORGED));
        assert_eq!(signer_of(&Hello { signed: None, ..hello }), Ok(None));
    }

    /// In each step of a replacement, some nodes already have the new list and others do not.
    #[test]
    fn nodes_understand_each_other_while_the_secret_is_replaced() {
        let steps = [OLD.to_owned(), format!("{OLD}\n{NEW}\n"), format!("{NEW}\n{OLD}"), NEW.to_owned()];
        for step in steps.windows(2) {
            for [caller, called] in [[0, 1], [1, 0]] {
                assert_eq!(greet(&step[caller], &step[called], |_| {}), Ok(()), "{step:?}");
            }
        }
        assert!(greet(&steps[0], &steps[3], |_| {}).is_err());
        assert!(
            Secrets::new(b"the secret of old\nshort", false).is_err() && Secrets::new(b"\n", false).is_err()
        );
    }
}
