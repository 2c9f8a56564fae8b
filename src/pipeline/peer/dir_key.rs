//! The key pair of a data directory. The configuration records its fingerprint: see `replica::keys`.

use quorate_base::Fingerprint;
use quorate_replica::Signed;
use ring::digest;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

/// Signs for this node. The key never leaves its data directory.
#[derive(Debug)]
pub struct DirKey(Ed25519KeyPair);

impl DirKey {
    pub const SEED: usize = 32;

    /// The same seed always gives the same key.
    pub fn from_seed(seed: &[u8; DirKey::SEED]) -> DirKey {
        DirKey(Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed"))
    }

    pub fn fingerprint(&self) -> Fingerprint {
        fingerprint(self.0.public_key().as_ref())
    }

    /// `what` names the purpose, so that a signature is not valid for any other.
    pub fn sign(&self, what: &str, parts: &[&[u8]]) -> Signed {
        let by = self.0.public_key().as_ref().try_into().expect("Ed25519's keys have 32 bytes");
        let signature = self.0.sign(&message(what, parts));
        Signed { by, signature: signature.as_ref().try_into().expect("Ed25519's signatures have 64 bytes") }
    }
}

/// Returns the key that has signed this, if the signature is valid.
pub fn signer(signed: &Signed, what: &str, parts: &[&[u8]]) -> Option<Fingerprint> {
    let key = UnparsedPublicKey::new(&ED25519, &signed.by);
    key.verify(&message(what, parts), &signed.signature).ok()?;
    Some(fingerprint(&signed.by))
}

fn fingerprint(public: &[u8]) -> Fingerprint {
    let hash = digest::digest(&digest::SHA256, public);
    Fingerprint(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// All parts but the last have a fixed length.
fn message(what: &str, parts: &[&[u8]]) -> Vec<u8> {
    [b"quorate ", what.as_bytes(), b"\0", &parts.concat()].concat()
}
