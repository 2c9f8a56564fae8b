//! Rejects a URL where a local path is expected. The file system would accept `s3://bucket` as the
//! folder `s3:`.

use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is a URL; name a path on this host")]
pub struct UrlAsPath(PathBuf);

/// Returns `path`, unless it begins with the scheme of a URL.
pub fn local_path(path: PathBuf) -> Result<PathBuf, UrlAsPath> {
    let is_url =
        path.to_string_lossy().split_once("://").is_some_and(|(prefix, _)| is_scheme(prefix));
    if is_url { Err(UrlAsPath(path)) } else { Ok(path) }
}

fn is_scheme(text: &str) -> bool {
    let begins_with_letter = text.starts_with(|c: char| c.is_ascii_alphabetic());
    begins_with_letter && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_are_rejected() {
        for url in ["s3://bucket/q", "file:///tmp/q", "git+ssh://host/q"] {
            assert!(local_path(url.into()).is_err(), "{url}");
        }
        for path in ["q", "12:00/q", "./s3://bucket", "/backups/s3://bucket"] {
            assert!(local_path(path.into()).is_ok(), "{path}");
        }
    }
}
