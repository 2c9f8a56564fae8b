//! What the conversion of a `zoo.cfg` needs from its host.

use std::net::SocketAddr;
use std::path::Path;

/// The functions that read the files and resolve the host names that a `zoo.cfg` refers to. Tests
/// replace them.
pub struct Environment<'a> {
    pub read: &'a dyn Fn(&Path) -> Option<String>,
    pub resolve: &'a dyn Fn(&str, u16) -> Option<SocketAddr>,
}
