//! One-shot queries on the peer port. A joining node requests the member list. Another node's admin
//! port requests a page or forwards a command.
//!
//! ```text
//! query                          ─────────────▶
//!                                ◀─────────────  challenge, with a nonce
//! proof over the nonce           ─────────────▶
//!                                ◀─────────────  response: magic u64 | length u32 | body
//! ```
//!
//! If there is a secret, the proof shows that the requester has it, which suffices for the member
//! list. A page query must also be signed with the directory key of a current member, because a
//! removed member still has the secret. Until the configuration records keys, the secret suffices
//! for pages too. If links use TLS, only node certificates are accepted.

use quorate_base::{Fingerprint, NodeId};
use quorate_replica::KeySignature;

use super::auth::RESPONSE_MAGIC;
use super::dir_key::{DirKey, verify_signature};
use super::secrets::{Nonce, Secrets};

/// Sent instead of a hello to request the member list.
pub const MEMBERS_QUERY: &[u8] = b"quorate:who";
/// Sent instead of a hello to request an admin page. The page's name and a line feed follow.
const PAGE_QUERY: &[u8] = b"quorate:say";
/// The maximum length of an admin page's name. A forwarded admin command is sent as a page name,
/// and may contain a host name.
const PAGE_NAME_MAX: usize = 1024;
/// Precedes the nonce in a challenge.
pub const CHALLENGE_PREFIX: &[u8] = b"quorate?";

const MAGIC: &[u8; 8] = b"quorate:";
/// The size of `magic u64 | proof 32`, with which the response to a challenge begins.
const PROOF_LEN: usize = 40;
pub(super) const NOT_A_QUORATE_NODE: &str = "the server at that address is not a quorate node";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerQuery {
    Members,
    Page(String),
}

impl PeerQuery {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            PeerQuery::Members => MEMBERS_QUERY.to_vec(),
            PeerQuery::Page(name) => [PAGE_QUERY, name.as_bytes(), b"\n"].concat(),
        }
    }

    /// Returns the response to `callee`'s nonce: `magic u64 | proof 32`, followed by
    /// `public key 32 | signature 64` if the query is for an admin page. Fields for which the
    /// requester has no secret or key are zero.
    pub fn challenge_response(
        &self,
        callee: NodeId,
        nonce: &Nonce,
        secrets: Option<&Secrets>,
        key: Option<&DirKey>,
    ) -> Vec<u8> {
        let proof = secrets.map_or([0; 32], |secrets| secrets.prove(b"asker", &[nonce]));
        let mut response = [RESPONSE_MAGIC, &proof[..]].concat();
        if let PeerQuery::Page(_) = self {
            let signed = key.map(|key| key.sign("page", &[nonce, &[callee.0], &self.encode()]));
            response.extend(signed.map_or([0; KeySignature::LENGTH], |signed| signed.to_bytes()));
        }
        response
    }

    /// The length of the result of `challenge_response`.
    pub(super) fn challenge_response_len(&self) -> usize {
        match self {
            PeerQuery::Members => PROOF_LEN,
            PeerQuery::Page(_) => PROOF_LEN + KeySignature::LENGTH,
        }
    }

    /// Verifies the result of `challenge_response`. Returns the requester's key, if the response
    /// has a valid signature.
    pub(super) fn verify_response(
        &self,
        callee: NodeId,
        nonce: &Nonce,
        secrets: Option<&Secrets>,
        response: &[u8],
    ) -> Result<Option<Fingerprint>, &'static str> {
        let (proof, signed) = response[8..].split_at(32);
        let has_secret =
            secrets.is_none_or(|secrets| secrets.verify(b"asker", &[nonce], proof).is_some());
        if !response.starts_with(RESPONSE_MAGIC) || !has_secret {
            return Err(
                "its request is reserved for members, and it does not have this cluster's secret",
            );
        }

        let Some(signed) = KeySignature::from_bytes(signed) else { return Ok(None) };
        Ok(verify_signature(&signed, "page", &[nonce, &[callee.0], &self.encode()]))
    }

    /// Whether `input` begins with a query.
    pub(super) fn begins(input: &[u8]) -> bool {
        input.starts_with(MEMBERS_QUERY) || input.starts_with(PAGE_QUERY)
    }

    /// Consumes a query from `input`. Returns `Ok(None)` if more input is needed.
    pub(super) fn parse(input: &mut &[u8]) -> Result<Option<PeerQuery>, &'static str> {
        if let Some(rest) = input.strip_prefix(MEMBERS_QUERY) {
            *input = rest;
            return Ok(Some(PeerQuery::Members));
        }

        let Some(rest) = input.strip_prefix(PAGE_QUERY) else { return Ok(None) };
        match rest.iter().position(|byte| *byte == b'\n') {
            Some(end) if end <= PAGE_NAME_MAX => {
                *input = &rest[end + 1..];
                Ok(Some(PeerQuery::Page(String::from_utf8_lossy(&rest[..end]).into_owned())))
            }
            None if rest.len() <= PAGE_NAME_MAX => Ok(None),
            _ => Err("the name of the requested page is too long"),
        }
    }
}

pub fn encode_response(body: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&(body.len() as u32).to_le_bytes());
    out.extend_from_slice(body);
}

/// Returns the response's body, or `Ok(None)` if it is incomplete. Fails if the sender is not a
/// quorate node.
pub fn decode_response(input: &[u8]) -> Result<Option<&[u8]>, &'static str> {
    if !MAGIC.starts_with(&input[..input.len().min(MAGIC.len())]) {
        return Err(NOT_A_QUORATE_NODE);
    }

    let Some((header, rest)) = input.split_first_chunk::<12>() else { return Ok(None) };
    let length = u32::from_le_bytes([header[8], header[9], header[10], header[11]]) as usize;
    Ok(rest.get(..length))
}
