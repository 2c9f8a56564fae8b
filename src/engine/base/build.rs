//! The release version that is stored in a file. A release that cannot read the file names this
//! version in its error message.

use std::fmt;

/// A release version as stored in files. Its length and offset are the same in all formats, so a
/// build can read the version even if it cannot read the rest of the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Build([u8; Build::LENGTH]);

impl Build {
    pub const LENGTH: usize = 24;

    /// Returns the version of the running binary.
    pub fn current() -> Build {
        let mut text = [0; Build::LENGTH];
        let version = env!("CARGO_PKG_VERSION").as_bytes();
        let length = version.len().min(Build::LENGTH);
        text[..length].copy_from_slice(&version[..length]);
        Build(text)
    }

    /// Whether this release is older than 0.4.0. A node cannot be upgraded from such a release.
    pub fn is_unsupported(&self) -> bool {
        [b"0.1.", b"0.2.", b"0.3."].iter().any(|prefix| self.0.starts_with(*prefix))
    }

    pub fn bytes(&self) -> &[u8; Build::LENGTH] {
        &self.0
    }

    /// Reads the version from the start of `bytes`.
    pub fn from_bytes(bytes: &[u8]) -> Build {
        Build(bytes[..Build::LENGTH].try_into().expect("the slice has this length"))
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.split(|&byte| byte == 0).next().unwrap_or_default();
        match std::str::from_utf8(text) {
            Ok(version) if !version.is_empty() => write!(f, "quorate {version}"),
            _ => f.write_str("an unnamed build"),
        }
    }
}

impl fmt::Debug for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Default for Build {
    fn default() -> Build {
        Build::current()
    }
}
