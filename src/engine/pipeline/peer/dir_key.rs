//! The key pair of a data directory. The configuration records its fingerprint: see
//! `replica::keys`.

use quorate_base::Fingerprint;
use quorate_replica::KeySignature;
use ring::digest;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

/// The Ed25519 key pair with which this node signs. The private key never leaves its data
/// directory.
#[derive(Debug)]
pub struct DirKey(Ed25519KeyPair);

impl DirKey {
    pub const SEED_LEN: usize = 32;

    /// The same seed always gives the same key.
    pub fn from_seed(seed: &[u8; DirKey::SEED_LEN]) -> DirKey {
        DirKey(Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed"))
    }

    pub fn fingerprint(&self) -> Fingerprint {
        fingerprint(self.0.public_key().as_ref())
    }

    /// Signs `parts`. The signature also covers `purpose`, so that it is not valid for any other
    /// use.
    pub fn sign(&self, purpose: &str, parts: &[&[u8]]) -> KeySignature {
        let public_key =
            self.0.public_key().as_ref().try_into().expect("Ed25519's keys have 32 bytes");
        let signature = self.0.sign(&signing_message(purpose, parts));
        let signature = signature.as_ref().try_into().expect("Ed25519's signatures have 64 bytes");
        KeySignature { public_key, signature }
    }
}

/// Returns the fingerprint of the signing key, if the signature is valid.
pub fn verify_signature(
    signed: &KeySignature,
    purpose: &str,
    parts: &[&[u8]],
) -> Option<Fingerprint> {
    let key = UnparsedPublicKey::new(&ED25519, &signed.public_key);
    key.verify(&signing_message(purpose, parts), &signed.signature).ok()?;
    Some(fingerprint(&signed.public_key))
}

fn fingerprint(public_key: &[u8]) -> Fingerprint {
    let hash = digest::digest(&digest::SHA256, public_key);
    Fingerprint(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Builds the bytes to sign. Plain concatenation is unambiguous, because all parts but the last
/// have a fixed length.
fn signing_message(purpose: &str, parts: &[&[u8]]) -> Vec<u8> {
    [b"quorate ", purpose.as_bytes(), b"\0", &parts.concat()].concat()
}
