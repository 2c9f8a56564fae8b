//! Answers questions of other nodes' admin doors. These come in at this node's peer port, and this thread answers them.

use std::rc::Rc;
use std::sync::Arc;

use quorate_base::ConnId;
use quorate_pipeline::lane::{Bell, Rx, Tx, lane_with_bell};
use quorate_pipeline::peer::{self, Asked};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::server::Server;
use crate::bell::Doorbell;

/// The maximum number of questions at once. Each node with an open dashboard asks one per second.
const PLACES: usize = 32;

pub struct Desk {
    bell: Arc<Wake>,
    asked: Rx<(ConnId, Asked)>,
    said: Tx<(ConnId, Vec<u8>)>,
}

/// Wakes this door's thread.
#[derive(Default)]
struct Wake(Notify);

impl Bell for Wake {
    fn ring(&self) {
        self.0.notify_one();
    }
}

impl Desk {
    /// Returns both ends. `peers` is the bell of the loop with the peer stage.
    pub fn open(peers: Arc<Doorbell>) -> (Desk, peer::Desk) {
        let bell = Arc::new(Wake::default());
        let (to_here, asked) = lane_with_bell(PLACES, bell.clone());
        let (said, to_peers) = lane_with_bell(PLACES, peers);
        (Desk { bell, asked, said }, peer::Desk { asked: to_here, said: to_peers })
    }
}

/// Runs until the process ends.
pub async fn serve(desk: Desk, server: Rc<Server>) {
    let Desk { bell, mut asked, said } = desk;
    let said = Rc::new(std::cell::RefCell::new(said));
    loop {
        while let Some((conn, question)) = asked.take() {
            let (server, said) = (server.clone(), said.clone());
            spawn_local(async move {
                let answer = server.answer_peer(&question).await;
                let mut said = said.borrow_mut();
                if said.room() > 0 {
                    said.send((conn, answer.to_string().into_bytes()));
                }
            });
        }
        bell.0.notified().await;
    }
}
