//! Reports readiness in the log and to systemd (for units of `Type=notify`). Also stops the node
//! after its removal from the cluster, if `exit-on-removal` is set.

use std::ffi::OsStr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_runtime::threads;
use tokio::task::spawn_local;
use tokio::time;

use super::server::Server;
use super::status::readyz;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval between two checks of whether this node has been removed. Also the delay between
/// that finding and the exit.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);

/// Ties the process to the state of its node. All clones agree on whether the node was removed.
#[derive(Clone)]
pub struct Lifecycle {
    exits_on_removal: bool,
    is_removed: Arc<AtomicBool>,
}

impl Lifecycle {
    pub fn new(exits_on_removal: bool) -> Lifecycle {
        Lifecycle { exits_on_removal, is_removed: Arc::default() }
    }

    /// Whether the process is stopping because its node has been removed.
    pub fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }

    pub(super) fn spawn_tasks(self, server: &Rc<Server>) {
        spawn_local(notify_when_ready(server.clone()));
        if self.exits_on_removal {
            spawn_local(exit_when_removed(server.clone(), self.is_removed));
        }
    }
}

async fn notify_when_ready(server: Rc<Server>) {
    while readyz(server.backend.cluster.node.cached_status().await).code != 200 {
        time::sleep(POLL_INTERVAL).await;
    }

    // Keep this wording. etcd logs the same line, and existing tools wait for it.
    tracing::info!("ready to serve client requests");
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET") {
        let result = parse_socket_address(socket.as_encoded_bytes())
            .and_then(|socket| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &socket));
        if let Err(error) = result {
            tracing::warn!("cannot notify the service manager that this node is ready: {error}");
        }
    }
}

/// Exits the process after this node's removal, with the same delay and log messages as etcd.
async fn exit_when_removed(server: Rc<Server>, is_removed: Arc<AtomicBool>) {
    while !server.backend.cluster.node.cached_status().await.is_ok_and(|status| status.removed) {
        time::sleep(REMOVAL_DELAY).await;
    }
    time::sleep(REMOVAL_DELAY).await;

    tracing::warn!(
        error = "the member has been permanently removed from the cluster",
        "server error"
    );
    tracing::warn!("data-dir used by this member must be removed");

    is_removed.store(true, Ordering::Release);
    threads::request_stop();
}

/// Parses the address of a Unix socket: either a path, or `@` followed by a name in the abstract
/// namespace.
fn parse_socket_address(text: &[u8]) -> std::io::Result<SocketAddr> {
    match text.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(OsStr::from_bytes(text)),
    }
}
