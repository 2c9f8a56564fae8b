//! Serves admin queries from other nodes. They arrive on the peer port, and the admin thread
//! handles them.

use std::rc::Rc;
use std::sync::Arc;

use quorate_base::ConnId;
use quorate_base::channel::{ChannelWaker, Rx, Tx, channel_with_waker};
use quorate_pipeline::peer::{self, AdminQuery};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::server::Server;
use crate::waker::LoopWaker;

/// The maximum number of queued queries. Each node with an open dashboard sends one per second.
const CHANNEL_CAPACITY: usize = 32;

pub struct Mailbox {
    waker: Arc<NotifyWaker>,
    requests: Rx<(ConnId, AdminQuery)>,
    responses: Tx<(ConnId, Vec<u8>)>,
}

/// Wakes the admin thread.
#[derive(Default)]
struct NotifyWaker(Notify);

impl ChannelWaker for NotifyWaker {
    fn wake(&self) {
        self.0.notify_one();
    }
}

impl Mailbox {
    /// Returns both ends of the mailbox. `peer_waker` wakes the event loop that runs the `peer`
    /// stage.
    pub fn open(peer_waker: Arc<LoopWaker>) -> (Mailbox, peer::Mailbox) {
        let waker = Arc::new(NotifyWaker::default());
        let (request_tx, requests) = channel_with_waker(CHANNEL_CAPACITY, waker.clone());
        let (responses, response_rx) = channel_with_waker(CHANNEL_CAPACITY, peer_waker);
        (
            Mailbox { waker, requests, responses },
            peer::Mailbox { requests: request_tx, responses: response_rx },
        )
    }
}

/// Handles peer queries until the process exits.
pub async fn serve(mailbox: Mailbox, server: Rc<Server>) {
    let Mailbox { waker, mut requests, responses } = mailbox;
    let responses = Rc::new(std::cell::RefCell::new(responses));
    loop {
        while let Some((conn, query)) = requests.try_recv() {
            let server = server.clone();
            let responses = responses.clone();
            spawn_local(async move {
                let response = server.handle_peer_query(&query).await;
                let mut responses = responses.borrow_mut();
                if responses.free_slots() > 0 {
                    responses.send((conn, response.to_string().into_bytes()));
                }
            });
        }
        waker.0.notified().await;
    }
}
