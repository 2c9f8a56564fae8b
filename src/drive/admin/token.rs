//! The admin token. A client that presents it proves that it can read the node's data directory.
//!
//! A node draws a new token at each start, so a process that takes the port of a stopped node cannot collect a valid one. The
//! token ends with the address of its admin port, and commands send it to no other address.

use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use quorate_base::Right;
use quorate_doors::secret::matches;
use serde_json::json;

use super::answer::Reply;
use crate::serve::random_bytes;

/// The name of the token's file in the data directory.
pub const FILE: &str = "admin-token";

/// The environment variable with a second token, which stays valid across restarts and can be the same for all nodes.
pub const VARIABLE: &str = "QUORATE_ADMIN_TOKEN";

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

pub struct Token {
    pub secret: String,
    file: PathBuf,
    second: Option<String>,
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
        Token { secret, file, second: from_environment() }
    }

    pub(super) fn accepts(&self, presented: &str) -> bool {
        self.second.iter().chain([&self.secret]).any(|secret| matches(secret, presented))
    }

    /// The response to a client without the token. Commands read the file that it names, and repeat their request.
    pub(super) fn challenge(&self, right: Right) -> Reply {
        let file = self.file.display().to_string();
        let why = format!(
            "the right to {right} needs the token in {file}; run commands as a user who can read that file, open the dashboard \
             at /#token=TOKEN, or send the header `Authorization: Bearer TOKEN`"
        );
        Reply::json(403, json!({ "error": why, "token_file": file }))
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

    #[test]
    fn a_token_is_valid_for_one_address_and_one_start() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = [7470, 17470].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let [old, new] = [other, own].map(|at| Token::create(dir.path(), Some(at)));
        assert!(new.accepts(&read(&new.file, own).unwrap()));
        assert_eq!(read(&new.file, other), None);
        assert!(!new.accepts(&old.secret) && !new.accepts(""));
    }
}
