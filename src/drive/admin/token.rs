//! The admin token. A client that presents it proves that it can read the node's data directory.
//!
//! A node draws a new token at each start, so a process that takes the port of a stopped node cannot collect a valid one. The
//! token ends with the address of its admin port, and commands send it to no other address.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::serve::random_bytes;

/// The name of the token's file in the data directory.
pub const FILE: &str = "admin-token";

/// 128 random bits in hexadecimal.
pub fn draw() -> String {
    format!("{:032x}", u128::from_le_bytes(random_bytes()))
}

pub struct Token {
    pub secret: String,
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
        Token { secret }
    }
}

/// Writes in place, which needs no free space if the file exists.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}
