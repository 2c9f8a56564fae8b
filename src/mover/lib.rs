//! The mover: follows a running etcd cluster, takes over from it, and hands back. It performs no I/O.
//!
//! Every node that is configured for a move has one [`Mover`]. A driver gives it the time and the bytes of its connections, and
//! carries out its [`Request`]s. The mover reaches its own node through an `Exchange`, and operators reach it through a [`Desk`].
//! `README.md` explains the phases and why a switch is safe.
//!
//! The procedures are `async` functions, so that each reads from top to bottom. There is no runtime: a turn polls all of them.
//!
//! | module | purpose |
//! |---|---|
//! | `conduct` | on the leader: runs the tasks of the current phase |
//! | `orders`, `switch`, `report`, `desk` | the operator's commands and what they show |
//! | `load`, `follow` | copy etcd while it leads |
//! | `feed`, `repeat`, `send` | repeat this cluster's revisions on etcd |
//! | `leases`, `fence`, `proof` | parts that both directions share |
//! | `relay`, `translate`, `compare` | on every node: clients' requests that go to etcd |
//! | `old`, `links` | etcd's members, and the connections to them |
//! | `hub`, `config` | the shared state, timers, and commands for the log |

mod compare;
mod conduct;
mod config;
mod desk;
mod feed;
mod fence;
mod follow;
mod hub;
mod leases;
mod links;
mod load;
mod old;
mod orders;
mod proof;
mod relay;
mod repeat;
mod report;
mod send;
pub mod snapshot;
mod switch;
mod translate;

use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};

pub use config::{Config, Server};
pub use desk::{Desk, Order};
use futures_lite::future::or;
use hub::Hub;
pub use hub::Services;
pub use links::{LinkId, Request};
use quorate_base::Nanos;
use quorate_door::exchange::{Exchange, ToLane, ToMover};
pub use snapshot::Spool;

/// The number of clients' requests that are under way at once. Further ones wait.
const RELAYS_MAX: usize = 1024;

type Task = Pin<Box<dyn Future<Output = ()>>>;

pub struct Mover {
    hub: Rc<Hub>,
    main: Task,
    relays: Vec<Task>,
    waiting: VecDeque<Task>,
}

impl Mover {
    pub fn new(config: Config, services: Services, exchange: Arc<Exchange>, desk: Arc<Desk>) -> Mover {
        let hub = Rc::new(Hub::new(config, services, exchange, desk));
        let own = hub.clone();
        let main = Box::pin(async move {
            let everywhere = or(relay::read_revisions(&own), or(own.survey(), compare::run(&own)));
            or(everywhere, or(conduct::run(&own), report::publish(&own))).await;
        });
        Mover { hub, main, relays: Vec::new(), waiting: VecDeque::new() }
    }

    pub fn on_bytes(&mut self, now: Nanos, link: LinkId, bytes: &[u8]) {
        self.hub.links.borrow_mut().on_bytes(now, link, bytes);
    }

    /// The connection has ended, or could not be made. No `Request::Close` follows.
    pub fn on_ended(&mut self, link: LinkId, why: &str) {
        self.hub.links.borrow_mut().end(link, why);
    }

    /// False while the mover has too much unprocessed input from this connection.
    pub fn wants_input(&self, link: LinkId) -> bool {
        self.hub.links.borrow().wants_input(link)
    }

    /// Runs all tasks as far as they can go. Returns the requests for the driver, and the latest time for the next turn.
    pub fn turn(&mut self, now: Nanos, wall_ms: u64) -> (Vec<Request>, Nanos) {
        // The view is read after the inbox, so that it is never older than an outcome of an earlier turn.
        let inbox = self.hub.exchange.take_for_mover();
        self.hub.begin_turn(now, wall_ms);
        for item in inbox {
            match item {
                ToMover::Relay { lane, ticket, request } => {
                    let hub = self.hub.clone();
                    self.waiting.push_back(Box::pin(async move {
                        let result = relay::relay(&hub, now, &request).await;
                        hub.exchange.tell_lane(lane, ToLane::Relayed { ticket, result });
                    }));
                }
                ToMover::Sample { request, response } => {
                    self.hub.samples.borrow_mut().add(now, request, response)
                }
                answer => self.hub.on_answer(answer),
            }
        }
        let context = &mut Context::from_waker(Waker::noop());
        let deadline = self.hub.poll_until_idle(|| {
            let room = (RELAYS_MAX - self.relays.len()).min(self.waiting.len());
            self.relays.extend(self.waiting.drain(..room));
            self.relays.retain_mut(|relay| relay.as_mut().poll(context).is_pending());
            let _ = self.main.as_mut().poll(context); // It never ends.
        });
        let has_room = !self.waiting.is_empty() && self.relays.len() < RELAYS_MAX;
        (self.hub.links.borrow_mut().take_requests(), if has_room { now } else { deadline })
    }
}
