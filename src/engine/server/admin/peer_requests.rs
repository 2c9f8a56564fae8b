//! Serves admin queries from other nodes. They arrive on the peer port, and the admin thread
//! handles them.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use quorate_base::ConnId;
use quorate_base::channel::{ChannelWaker, Rx, Tx, channel_with_waker};
use quorate_pipeline::peer::{self, AdminQuery};
use quorate_runtime::LoopWaker;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::task::spawn_local;

/// The maximum number of queued queries. Each node with an open dashboard sends one per second.
const CHANNEL_CAPACITY: usize = 32;

pub struct Mailbox {
    waker: Arc<NotifyWaker>,
    requests: Rx<(ConnId, AdminQuery)>,
    responses: Tx<(ConnId, Vec<u8>)>,
}

/// Wakes the admin thread.
#[derive(Default)]
struct NotifyWaker {
    notify: Notify,
}

impl ChannelWaker for NotifyWaker {
    fn wake(&self) {
        self.notify.notify_one();
    }
}

impl Mailbox {
    /// Returns both ends of the mailbox. `peer_waker` wakes the event loop that runs the `peer`
    /// stage.
    pub fn open(peer_waker: Arc<LoopWaker>) -> (Mailbox, peer::Mailbox) {
        let waker = Arc::new(NotifyWaker::default());
        let (request_tx, requests) = channel_with_waker(CHANNEL_CAPACITY, waker.clone());
        let (responses, response_rx) = channel_with_waker(CHANNEL_CAPACITY, peer_waker);

        let admin_end = Mailbox { waker, requests, responses };
        let peer_end = peer::Mailbox { requests: request_tx, responses: response_rx };
        (admin_end, peer_end)
    }
}

/// Answers peer queries with `handle`, each in a task of its own, until the process exits.
pub async fn serve<F>(mailbox: Mailbox, handle: impl Fn(AdminQuery) -> F)
where
    F: Future<Output = Value> + 'static,
{
    let Mailbox { waker, mut requests, responses } = mailbox;
    let responses = Rc::new(RefCell::new(responses));

    loop {
        while let Some((conn, query)) = requests.try_recv() {
            let response = handle(query);
            let responses = responses.clone();
            spawn_local(async move {
                let response = response.await;
                let mut responses = responses.borrow_mut();
                if responses.free_slots() > 0 {
                    responses.send((conn, response.to_string().into_bytes()));
                }
            });
        }

        waker.notify.notified().await;
    }
}
