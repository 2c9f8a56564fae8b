//! Reports that this node serves: to systemd, for units of `Type=notify`, and in the log. Also ends the process after its
//! removal, as etcd does.

use std::ffi::OsStr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use tokio::time;

use super::server::Server;

/// Time between two checks.
const LOOK: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

pub async fn once_ready(server: &Server) {
    while !server.is_ready().await {
        time::sleep(LOOK).await;
    }
    // Tools look for these words in etcd's log.
    tracing::info!("ready to serve client requests");
    if let Some(to) = std::env::var_os("NOTIFY_SOCKET") {
        let sent = address(to.as_encoded_bytes())
            .and_then(|to| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &to));
        if let Err(why) = sent {
            tracing::warn!("cannot tell the service manager that this node is ready: {why}");
        }
    }
}

/// Ends the process after this node's removal, as promptly as etcd and with etcd's log message.
pub async fn end_once_removed(server: &Server) {
    while !server.is_removed().await {
        time::sleep(SECOND).await;
    }
    time::sleep(SECOND).await;
    tracing::warn!(error = "the member has been permanently removed from the cluster", "server error");
    tracing::warn!("data-dir used by this member must be removed");
    // SAFETY: the signal goes to this process, which stops as if an operator had sent it.
    unsafe { libc::kill(libc::getpid(), libc::SIGTERM) };
}

/// Parses a path, or an abstract name after an `@`.
fn address(text: &[u8]) -> std::io::Result<SocketAddr> {
    match text.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(OsStr::from_bytes(text)),
    }
}
