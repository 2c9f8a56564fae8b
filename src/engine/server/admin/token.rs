//! The admin token. By presenting the token, a client proves that it can read the node's data
//! directory.
//!
//! Any local process can take over the port of a stopped node. For this reason, a node generates a
//! new token at each start, and the CLI never sends the token itself. Instead it sends a *proof*:
//! an HMAC over a nonce from the node, the address that the CLI connected to, and the request. A
//! node accepts each nonce only once, and only with its own address, so an impostor can neither
//! replay a proof nor relay it to another port.

use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use quorate_api::door::secret::matches;
use quorate_base::{Nanos, Permission};
use quorate_runtime::entropy::random_bytes;
use ring::hmac;
use serde_json::json;

use super::http::{Reply, Request};

/// The name of the token's file in the data directory.
pub const FILE_NAME: &str = "admin-token";

/// The environment variable that can set a second token, which stays valid across restarts and can
/// be the same for all nodes.
pub const ENV_VAR: &str = "QUORATE_ADMIN_TOKEN";

const NONCE_TTL: Nanos = Nanos(30_000_000_000);

pub fn from_environment() -> Option<String> {
    std::env::var(ENV_VAR).ok().filter(|token| !token.is_empty())
}

/// Reads the token for `admin_address` from `file`. Returns `None` unless the file contains a token
/// for that address. The path comes from the server, and an impostor must not be able to make the
/// caller use any other file.
pub fn read(file: &Path, admin_address: SocketAddr) -> Option<String> {
    if !file.ends_with(FILE_NAME) || !file.is_file() {
        return None;
    }

    let mut token = String::new();
    std::fs::File::open(file).ok()?.take(128).read_to_string(&mut token).ok()?;

    let (secret, address) = token.split_once('@')?;
    let is_hexadecimal = secret.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_hexadecimal && address == admin_address.to_string()).then_some(token)
}

/// Returns 128 random bits in hexadecimal.
pub fn generate() -> String {
    format!("{:032x}", u128::from_le_bytes(random_bytes()))
}

/// Returns an HMAC that proves knowledge of `token` for one request, such as `GET /log`. The proof
/// is valid only at `dialled_addr`, the address that the client connected to. If the token has the
/// form `SECRET@ADDRESS`, the proof is valid at ADDRESS instead. This supports tunnels, where the
/// two addresses differ.
pub fn prove(token: &str, dialled_addr: SocketAddr, nonce: u128, request: &str) -> String {
    let secret_and_addr =
        token.rsplit_once('@').and_then(|(secret, addr)| Some((secret, addr.parse().ok()?)));
    let (secret, addr) = secret_and_addr.unwrap_or((token, dialled_addr));

    let request = request.trim_end_matches('?');
    format!("proof.{nonce}.{:032x}", mac(secret, &format!("proof {nonce} {addr} {request}")))
}

fn mac(secret: &str, text: &str) -> u128 {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), text.as_bytes());
    u128::from_le_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

pub struct Token {
    pub secret: String,
    file: PathBuf,
    env_secret: Option<String>,
    admin_addr: Option<SocketAddr>,
    /// The creation times of the nonces that have been used in valid proofs. An entry is removed
    /// once its nonce has expired.
    used_nonces: RefCell<Vec<Nanos>>,
}

impl Token {
    /// Generates a token and writes its file. A write error is only logged, because a node must be
    /// able to start on a full disk.
    pub fn create(data_dir: &Path, admin_addr: Option<SocketAddr>) -> Token {
        let secret = admin_addr
            .map_or_else(generate, |admin_address| format!("{}@{admin_address}", generate()));

        let file = data_dir.canonicalize().unwrap_or_else(|_| data_dir.into()).join(FILE_NAME);
        if let Err(error) = overwrite(&file, &secret) {
            tracing::warn!(
                "cannot write {}: {error}; commands that need this token fail until you correct \
                 that and restart the node",
                file.display()
            );
        }

        Token {
            secret,
            file,
            env_secret: from_environment(),
            admin_addr,
            used_nonces: RefCell::default(),
        }
    }

    /// Whether the request carries a valid token, or a valid proof that the client knows a token.
    pub(super) fn accepts(&self, now: Nanos, request: &Request) -> bool {
        self.secrets().any(|secret| matches(secret, &request.token))
            || self.accepts_proof(now, request)
    }

    fn secrets(&self) -> impl Iterator<Item = &String> {
        self.env_secret.iter().chain([&self.secret])
    }

    fn accepts_proof(&self, now: Nanos, request: &Request) -> bool {
        let Request { method, path, query, token, .. } = request;
        let nonce = token.split('.').nth(1).and_then(|nonce| nonce.parse::<u128>().ok());
        let (Some(nonce), Some(addr)) = (nonce, self.admin_addr) else { return false };
        let created_at = Nanos(nonce as u64);

        let is_fresh = |created_at: &Nanos| now.since(*created_at) < NONCE_TTL;
        let mut used_nonces = self.used_nonces.borrow_mut();
        used_nonces.retain(is_fresh);

        let request_line = format!("{method} {path}?{query}");
        let is_proven = self.secrets().any(|secret| {
            matches(&prove(secret, addr, self.nonce(created_at), &request_line), token)
        });

        let is_valid = is_proven && is_fresh(&created_at) && !used_nonces.contains(&created_at);
        used_nonces.extend(is_valid.then_some(created_at));
        is_valid
    }

    /// Builds a nonce from `now` and an HMAC of `now`. The node verifies such a nonce by
    /// recomputing it, so it need not store the nonces that it hands out to unauthenticated
    /// clients.
    fn nonce(&self, now: Nanos) -> u128 {
        mac(&self.secret, &format!("nonce {}", now.0)) << 64 | u128::from(now.0)
    }

    /// Builds the response for a client without the token. The response contains the token file's
    /// path, so that the CLI can read the file and retry.
    pub(super) fn challenge(&self, now: Nanos, permission: Permission) -> Reply {
        let file = self.file.display().to_string();
        let error = format!(
            "permission to {permission} needs the token in {file}; run commands as a user who can \
             read that file, open the dashboard at /#token=TOKEN, or send the header \
             `Authorization: Bearer TOKEN`"
        );

        let nonce = self.nonce(now).to_string();
        Reply::json(403, json!({ "error": error, "token_file": file, "nonce": nonce }))
    }
}

/// Overwrites the file in place, which needs no free space if the file exists.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = quorate_runtime::dir::private_options().open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(target: &str, token: &str) -> Request {
        Request { token: token.into(), ..Request::new("GET", target) }
    }

    #[test]
    fn a_token_is_valid_for_one_address_and_one_start() {
        let dir = tempfile::tempdir().unwrap();
        let [address, other_address] =
            [7470, 17470].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let [old_token, new_token] = [other_address, address]
            .map(|admin_address| Token::create(dir.path(), Some(admin_address)));
        assert!(
            new_token.accepts(Nanos(1), &request("/log", &read(&new_token.file, address).unwrap()))
        );
        assert_eq!(read(&new_token.file, other_address), None);
        assert!(
            [&old_token.secret, ""]
                .iter()
                .all(|token| !new_token.accepts(Nanos(1), &request("/log", token)))
        );
    }

    #[test]
    fn a_proof_is_valid_for_one_request_to_one_node() {
        let dir = tempfile::tempdir().unwrap();
        let [own_addr, other_addr] =
            [7470, 17470].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let [previous_boot, node] = [(); 2].map(|()| Token {
            env_secret: Some("lasting".into()),
            ..Token::create(dir.path(), Some(own_addr))
        });
        let now = Nanos(5);
        let proof =
            |token, dialled, nonce| request("/log?a", &prove(token, dialled, nonce, "GET /log?a"));
        let valid_request = proof("lasting", own_addr, node.nonce(now));
        assert!(!node.accepts(now, &proof("wrong", own_addr, node.nonce(now))));
        assert!(
            !node.accepts(now, &proof("lasting", other_addr, node.nonce(now))),
            "relayed from another port"
        );
        let stale_request = proof("lasting", own_addr, previous_boot.nonce(now));
        assert!(!node.accepts(now, &stale_request), "collected before the start");
        assert!(
            !node.accepts(now, &request("/snapshot?a", &valid_request.token)),
            "another request"
        );
        assert!(!node.accepts(now.plus(NONCE_TTL), &valid_request), "expired");
        assert!(node.accepts(now, &valid_request));
        assert!(!node.accepts(now, &valid_request), "replayed");
        assert!(
            node.accepts(now, &proof("lasting@127.0.0.1:7470", other_addr, node.nonce(Nanos(4)))),
            "a tunnel"
        );
    }
}
