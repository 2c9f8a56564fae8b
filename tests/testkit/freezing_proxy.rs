//! A proxy that can hold back all traffic without closing a connection, as a partition or a
//! vanished host does. It needs no root.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

/// The proxy runs until this process ends.
pub struct FreezingProxy {
    pub address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    thawed: Condvar,
}

#[derive(Default)]
struct State {
    is_frozen: bool,
    trigger: Option<Trigger>,
}

struct Trigger {
    pattern: Vec<u8>,
    /// Whether the bytes with the pattern still pass.
    passes: bool,
}

impl FreezingProxy {
    pub fn start(to: SocketAddr) -> FreezingProxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy =
            FreezingProxy { address: listener.local_addr().unwrap(), shared: Arc::default() };
        let shared = proxy.shared.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(to) else { continue };
                forward(client.try_clone().unwrap(), server.try_clone().unwrap(), shared.clone());
                forward(server, client, shared.clone());
            }
        });
        proxy
    }

    pub fn freeze(&self) {
        self.shared.state.lock().unwrap().is_frozen = true;
    }

    /// Freezes when a request contains `pattern`, and holds that request back.
    pub fn freeze_before(&self, pattern: &[u8]) {
        self.shared.state.lock().unwrap().trigger =
            Some(Trigger { pattern: pattern.to_vec(), passes: false });
    }

    /// Freezes when a request contains `pattern`, and holds its response back.
    pub fn freeze_after(&self, pattern: &[u8]) {
        self.shared.state.lock().unwrap().trigger =
            Some(Trigger { pattern: pattern.to_vec(), passes: true });
    }

    pub fn is_frozen(&self) -> bool {
        self.shared.state.lock().unwrap().is_frozen
    }

    /// Delivers all that was held back, even if its sender has gone.
    pub fn thaw(&self) {
        self.shared.state.lock().unwrap().is_frozen = false;
        self.shared.thawed.notify_all();
    }
}

impl Shared {
    /// Waits until these bytes may pass.
    fn admit(&self, chunk: &[u8]) {
        let mut state = self.state.lock().unwrap();
        let matches = |trigger: &mut Trigger| {
            chunk.windows(trigger.pattern.len()).any(|part| part == trigger.pattern)
        };
        if let Some(trigger) = state.trigger.take_if(matches) {
            state.is_frozen = true;
            if trigger.passes {
                return;
            }
        }
        drop(self.thawed.wait_while(state, |state| state.is_frozen).unwrap());
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, shared: Arc<Shared>) {
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let mut chunk = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut chunk) {
            shared.admit(&chunk[..length]);
            if to.write_all(&chunk[..length]).is_err() {
                break;
            }
        }
        shared.admit(&[]);
        let _ = to.shutdown(Shutdown::Write);
    });
}
