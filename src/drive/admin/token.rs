//! The admin token. A client that presents it proves that it can read the node's data directory.
//!
//! Any local process can take the port of a stopped node. So a node draws a new token at each start, and commands never send a
//! token. They send a *proof*: an HMAC over the node's nonce, the address that they have dialled, and the request. A node accepts
//! each nonce once, and only with its own address, so an impostor can neither keep a proof nor relay it to another port.

use std::cell::RefCell;
use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use quorate_base::{Nanos, Right};
use quorate_doors::secret::matches;
use ring::hmac;
use serde_json::json;

use super::answer::{Reply, Request};
use crate::serve::random_bytes;

/// The name of the token's file in the data directory.
pub const FILE: &str = "admin-token";

/// The environment variable with a second token, which stays valid across restarts and can be the same for all nodes.
pub const VARIABLE: &str = "QUORATE_ADMIN_TOKEN";

const NONCE_LASTS: Nanos = Nanos(30_000_000_000);

pub fn from_environment() -> Option<String> {
    std::env::var(VARIABLE).ok().filter(|token| !token.is_empty())
}

/// Reads the token for the admin port at this address. The server there has named the file and may be an impostor, so this returns
/// nothing but a token that was made for that address.
pub fn read(file: &Path, at: SocketAddr) -> Option<String> {
    (file.ends_with(FILE) && file.is_file()).then_some(())?;
    let mut token = String::new();
    std::fs::File::open(file).ok()?.take(128).read_to_string(&mut token).ok()?;
    let (secret, address) = token.split_once('@')?;
    (secret.bytes().all(|byte| byte.is_ascii_hexdigit()) && address == at.to_string()).then_some(token)
}

/// 128 random bits in hexadecimal.
pub fn draw() -> String {
    format!("{:032x}", u128::from_le_bytes(random_bytes()))
}

/// Returns the proof for a request such as `GET /log` to the address `dialled`. A token of the form `SECRET@ADDRESS` is for the node
/// that listens at that address, which differs from the dialled one behind a tunnel.
pub fn prove(token: &str, dialled: SocketAddr, nonce: u128, request: &str) -> String {
    let named = token.rsplit_once('@').and_then(|(secret, at)| Some((secret, at.parse().ok()?)));
    let (secret, at) = named.unwrap_or((token, dialled));
    let request = request.trim_end_matches('?');
    format!("proof.{nonce}.{:032x}", mac(secret, &format!("proof {nonce} {at} {request}")))
}

fn mac(secret: &str, text: &str) -> u128 {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), text.as_bytes());
    u128::from_le_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

pub struct Token {
    pub secret: String,
    file: PathBuf,
    second: Option<String>,
    admin: Option<SocketAddr>,
    /// The creation times of the nonces that valid proofs have used, until they expire.
    used: RefCell<Vec<Nanos>>,
}

impl Token {
    /// Draws a token and writes its file. A node must start on a full disk, so a failure is only logged.
    pub fn create(data: &Path, admin: Option<SocketAddr>) -> Token {
        let secret = admin.map_or_else(draw, |at| format!("{}@{at}", draw()));
        let file = data.canonicalize().unwrap_or_else(|_| data.into()).join(FILE);
        if let Err(why) = overwrite(&file, &secret) {
            tracing::warn!(
                "cannot write {}: {why}; commands that need this token fail until you correct that and restart the node",
                file.display()
            );
        }
        Token { secret, file, second: from_environment(), admin, used: RefCell::default() }
    }

    /// Whether the request has a token, or a proof of one.
    pub(super) fn accepts(&self, now: Nanos, request: &Request) -> bool {
        self.secrets().any(|secret| matches(secret, &request.token)) || self.accepts_proof(now, request)
    }

    fn secrets(&self) -> impl Iterator<Item = &String> {
        self.second.iter().chain([&self.secret])
    }

    fn accepts_proof(&self, now: Nanos, request: &Request) -> bool {
        let Request { method, path, query, token, .. } = request;
        let nonce = token.split('.').nth(1).and_then(|nonce| nonce.parse::<u128>().ok());
        let (Some(nonce), Some(at)) = (nonce, self.admin) else { return false };
        let (created, line) = (Nanos(nonce as u64), format!("{method} {path}?{query}"));
        let is_fresh = |created: &Nanos| now.since(*created) < NONCE_LASTS;
        let mut used = self.used.borrow_mut();
        used.retain(is_fresh);
        let is_valid =
            self.secrets().any(|secret| matches(&prove(secret, at, self.nonce(created), &line), token))
                && is_fresh(&created)
                && !used.contains(&created);
        used.extend(is_valid.then_some(created));
        is_valid
    }

    /// The time and its signature. The node thus stores nothing for clients without a token.
    fn nonce(&self, now: Nanos) -> u128 {
        mac(&self.secret, &format!("nonce {}", now.0)) << 64 | u128::from(now.0)
    }

    /// The response to a client without the token. Commands read the file that it names, and repeat their request.
    pub(super) fn challenge(&self, now: Nanos, right: Right) -> Reply {
        let file = self.file.display().to_string();
        let why = format!(
            "the right to {right} needs the token in {file}; run commands as a user who can read that file, open the dashboard \
             at /#token=TOKEN, or send the header `Authorization: Bearer TOKEN`"
        );
        Reply::json(403, json!({ "error": why, "token_file": file, "nonce": self.nonce(now).to_string() }))
    }
}

/// Writes in place, which needs no free space if the file exists.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(target: &str, token: &str) -> Request {
        let text = format!("GET {target} HTTP/1.1\r\nAuthorization: Bearer {token}\r\n\r\n");
        crate::admin::answer::parse(text.as_bytes(), 1024).ok().flatten().unwrap().0
    }

    #[test]
    fn a_token_is_valid_for_one_address_and_one_start() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = [7470, 17470].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let [old, new] = [other, own].map(|at| Token::create(dir.path(), Some(at)));
        assert!(new.accepts(Nanos(1), &request("/log", &read(&new.file, own).unwrap())));
        assert_eq!(read(&new.file, other), None);
        assert!([&old.secret, ""].iter().all(|token| !new.accepts(Nanos(1), &request("/log", token))));
    }

    #[test]
    fn a_proof_is_valid_for_one_request_to_one_node() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = [7470, 17470].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let [earlier, node] = [(); 2]
            .map(|()| Token { second: Some("lasting".into()), ..Token::create(dir.path(), Some(own)) });
        let now = Nanos(5);
        let proof = |token, dialled, nonce| request("/log?a", &prove(token, dialled, nonce, "GET /log?a"));
        let valid = proof("lasting", own, node.nonce(now));
        assert!(!node.accepts(now, &proof("wrong", own, node.nonce(now))));
        assert!(!node.accepts(now, &proof("lasting", other, node.nonce(now))), "relayed from another port");
        assert!(!node.accepts(now, &proof("lasting", own, earlier.nonce(now))), "collected before the start");
        assert!(!node.accepts(now, &request("/snapshot?a", &valid.token)), "another request");
        assert!(!node.accepts(now.plus(NONCE_LASTS), &valid), "expired");
        assert!(node.accepts(now, &valid));
        assert!(!node.accepts(now, &valid), "replayed");
        assert!(node.accepts(now, &proof("lasting@127.0.0.1:7470", other, node.nonce(Nanos(4)))), "a tunnel");
    }
}
