//! The mover performs a live migration (a *move*) from a running etcd cluster, the *source*. It
//! keeps a local copy of etcd's data until a *switch* makes this cluster the primary. Reverse
//! replication then keeps etcd current, so that a *rollback* can make etcd the primary again. This
//! module performs no I/O.
//!
//! Every node that is configured for a move has one [`Mover`]. Its driver, which is the runtime or
//! the simulator, supplies the time and the received bytes, and executes the mover's
//! [`IoRequest`]s. The mover communicates with its own node through `MoverChannels`, and with
//! operators through a [`Mailbox`]. `mover/README.md` explains the phases and why a switch is safe.
//!
//! The procedures are `async` functions, so that their code reads sequentially. There is no async
//! executor. Instead, each turn polls all tasks.
//!
//! | module | purpose |
//! |---|---|
//! | `leader` | on the leader: runs the tasks of the current phase |
//! | `commands`, `switch`, `capacity`, `report`, `mailbox` | the operator's commands and reports |
//! | `load`, `follow`, `feed` | copy etcd's data while etcd is the primary |
//! | `reverse_replication`, `replay`, `send` | replay this cluster's revisions on etcd |
//! | `monitor`, `history`, `verification` | notice when etcd differs from what the mover expects |
//! | `leases`, `fence` | parts that both directions share |
//! | `relay`, `translate`, `compare` | on every node: forward client requests to etcd |
//! | `source`, `links` | etcd's members, and the connections to them |
//! | `shared`, `config`, `error` | the shared state, timers, and commands for the log |

mod capacity;
mod commands;
mod compare;
mod config;
mod error;
mod feed;
mod fence;
mod follow;
mod history;
mod leader;
mod leases;
mod links;
mod load;
mod mailbox;
mod monitor;
mod relay;
mod replay;
mod report;
mod reverse_replication;
mod send;
mod shared;
pub mod snapshot;
mod source;
mod switch;
pub mod translate;
mod verification;

use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};

pub use config::{Config, Endpoint, MoveConfig};
use futures_lite::future::or;
pub use links::{IoRequest, LinkId};
pub use mailbox::{CommandError, Mailbox, MoveCommand, Overrides};
use quorate_base::Nanos;
pub use shared::Services;
use shared::Shared;
pub use snapshot::Spool;

use crate::exchange::{MoverChannels, ToEdge, ToMover};

/// The maximum number of client requests that are being forwarded to etcd at the same time. Further
/// requests are queued.
const RELAYS_MAX: usize = 1024;

type Task = Pin<Box<dyn Future<Output = ()>>>;

pub struct Mover {
    shared: Rc<Shared>,
    main_task: Task,
    relays: Vec<Task>,
    queued_relays: VecDeque<Task>,
}

impl Mover {
    pub fn new(
        config: Config,
        services: Services,
        channels: Arc<MoverChannels>,
        mailbox: Arc<Mailbox>,
    ) -> Mover {
        let shared = Rc::new(Shared::new(config, services, channels, mailbox));
        let task_shared = shared.clone();
        let main_task = Box::pin(async move {
            let node_tasks = or(
                relay::run_read_barrier(&task_shared),
                or(task_shared.poll_members(), compare::run(&task_shared)),
            );
            or(node_tasks, or(leader::run(&task_shared), report::publish(&task_shared))).await;
        });
        Mover { shared, main_task, relays: Vec::new(), queued_relays: VecDeque::new() }
    }

    pub fn on_bytes(&mut self, now: Nanos, link: LinkId, bytes: &[u8]) {
        self.shared.links.borrow_mut().on_bytes(now, link, bytes);
    }

    /// Reports that a connection has closed or could not be established. The mover issues no
    /// `IoRequest::Close` for that connection.
    pub fn on_closed(&mut self, link: LinkId, reason: &str) {
        self.shared.links.borrow_mut().on_closed(link, reason);
    }

    /// Returns false while the mover has too much unprocessed input from this connection.
    pub fn wants_input(&self, link: LinkId) -> bool {
        self.shared.links.borrow().wants_input(link)
    }

    /// Polls all tasks until none makes progress. Returns the I/O requests for the driver, and the
    /// deadline for the next turn.
    pub fn turn(&mut self, now: Nanos, wall_ms: u64) -> (Vec<IoRequest>, Nanos) {
        // Take the messages before reading the applied state, so that the state reflects every
        // command whose outcome has arrived.
        let inbox = self.shared.channels.take_for_mover();
        self.shared.begin_turn(now, wall_ms);

        for message in inbox {
            match message {
                ToMover::Relay { edge_index, request_id, request } => {
                    let shared = self.shared.clone();
                    self.queued_relays.push_back(Box::pin(async move {
                        let result = relay::relay(&shared, now, &request).await;
                        shared
                            .channels
                            .send_to_edge(edge_index, ToEdge::RelayResult { request_id, result });
                    }));
                }
                ToMover::Sample { request, response } => {
                    self.shared.samples.borrow_mut().add(now, request, response)
                }
                response => self.shared.on_response(response),
            }
        }

        let context = &mut Context::from_waker(Waker::noop());
        let deadline = self.shared.poll_until_idle(|| {
            let free_slots = (RELAYS_MAX - self.relays.len()).min(self.queued_relays.len());
            self.relays.extend(self.queued_relays.drain(..free_slots));
            self.relays.retain_mut(|relay| relay.as_mut().poll(context).is_pending());
            let _ = self.main_task.as_mut().poll(context); // The main task never completes.
        });

        let can_start_relay = !self.queued_relays.is_empty() && self.relays.len() < RELAYS_MAX;
        (
            self.shared.links.borrow_mut().take_requests(),
            if can_start_relay { now } else { deadline },
        )
    }
}

const fn ms(millis: u64) -> Nanos {
    Nanos(millis * 1_000_000)
}
