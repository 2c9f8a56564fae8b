//! Spreads client connections over the edges.
//!
//! One edge accepts all connections, and passes each socket to the edge with the most free slots.
//! Each edge has an equal share of the node's connection limit. An edge therefore exceeds its
//! share, and evicts a client, only when the whole node is full.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};

use crossbeam::queue::SegQueue;
use quorate_base::channel::ChannelWaker;
use quorate_base::ports::Listener;

use crate::waker::LoopWaker;

/// An accepted client connection that no edge serves yet.
pub struct NewClient {
    pub listener: Listener,
    pub fd: OwnedFd,
    pub from: SocketAddr,
    pub reservation: Reservation,
}

/// Counts a connection towards its edge's share until it is dropped.
pub struct Reservation(Arc<AtomicIsize>);

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct EdgeInbox {
    connections_max: usize,
    /// `connections_max` minus the edge's open and queued connections.
    free_slots: Arc<AtomicIsize>,
    queue: SegQueue<NewClient>,
    waker: Arc<LoopWaker>,
}

/// One edge's handle to the inboxes of all edges.
pub struct Balancer {
    inboxes: Arc<[EdgeInbox]>,
    own_index: usize,
    /// The edge that got the last connection. Edges with equal loads take turns.
    last_index: usize,
}

impl Balancer {
    /// Returns one balancer for each edge, in the order of their `wakers`. `connections_max` is the
    /// limit of the whole node.
    pub fn for_edges(wakers: &[Arc<LoopWaker>], connections_max: usize) -> Vec<Balancer> {
        let edge_count = wakers.len();
        let new_inbox = |(index, waker): (usize, &Arc<LoopWaker>)| {
            let has_extra_slot = index < connections_max % edge_count;
            let share = connections_max / edge_count + usize::from(has_extra_slot);
            EdgeInbox {
                connections_max: share,
                free_slots: Arc::new(AtomicIsize::new(share as isize)),
                queue: SegQueue::new(),
                waker: waker.clone(),
            }
        };
        let inboxes: Arc<[EdgeInbox]> = wakers.iter().enumerate().map(new_inbox).collect();

        (0..edge_count)
            .map(|own_index| Balancer { inboxes: inboxes.clone(), own_index, last_index: 0 })
            .collect()
    }

    /// Returns a balancer for a loop that keeps all the connections that it accepts.
    pub fn single(waker: &Arc<LoopWaker>, connections_max: usize) -> Balancer {
        Balancer::for_edges(std::slice::from_ref(waker), connections_max).remove(0)
    }

    /// This edge's share of the node's connection limit.
    pub fn connections_max(&self) -> usize {
        self.inboxes[self.own_index].connections_max
    }

    /// Assigns an accepted connection to an edge. Returns the connection if this edge must serve
    /// it.
    pub fn assign(
        &mut self,
        listener: Listener,
        fd: OwnedFd,
        from: SocketAddr,
    ) -> Option<NewClient> {
        self.last_index = self.choose_edge();
        let inbox = &self.inboxes[self.last_index];
        inbox.free_slots.fetch_sub(1, Ordering::Relaxed);
        let reservation = Reservation(inbox.free_slots.clone());
        let client = NewClient { listener, fd, from, reservation };

        if self.last_index == self.own_index {
            return Some(client);
        }
        inbox.queue.push(client);
        inbox.waker.wake();
        None
    }

    /// Returns the edge with the most free slots. This edge evicts or rejects at once, so its own
    /// count is never negative here. At most one socket therefore waits for another edge that is
    /// full.
    fn choose_edge(&self) -> usize {
        let free_slots = |&index: &usize| self.inboxes[index].free_slots.load(Ordering::Relaxed);
        // Among equal elements, `max_by_key` returns the last one, which is the edge before the
        // previous choice.
        let indexes = (self.last_index..self.inboxes.len()).chain(0..self.last_index);
        indexes.max_by_key(free_slots).expect("a node has an edge")
    }

    /// The number of connections that wait for `receive`.
    pub fn queued_count(&self) -> usize {
        self.inboxes[self.own_index].queue.len()
    }

    /// Returns the next connection that another edge has assigned to this edge.
    pub fn receive(&self) -> Option<NewClient> {
        self.inboxes[self.own_index].queue.pop()
    }
}
