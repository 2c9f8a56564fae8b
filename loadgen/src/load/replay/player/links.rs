//! Opens, serves and closes the player's links.

use std::io;

use loadgen_trace::{Class, Received, Reply};

use super::{Player, SWEEP_INTERVAL};
use crate::drivers::codes::is_overload;
use crate::drivers::poll::ReadyEvent;
use crate::load::record::{CODE_CONNECTION_LOST, CODE_TIMEOUT, code_name};
use crate::load::replay::link::Link;

impl Player<'_> {
    /// The copies rotate the servers, so that they spread even if the recording used only one.
    pub(super) fn open_link(&mut self, copy: usize, conn: u32, server: usize, now: u64) -> usize {
        let link = Link::new(self.run.plan, copy, server + self.copies[copy].number);
        let index = self.free_links.pop().unwrap_or(self.links.len());
        self.links.resize_with(self.links.len().max(index + 1), || None);
        self.links[index] = Some(link);
        self.copies[copy].links.insert(conn, index);

        self.dial(index, now);
        self.touch(index);
        index
    }

    pub(super) fn close_link(&mut self, copy: usize, conn: u32) {
        if let Some(index) = self.copies[copy].links.remove(&conn) {
            self.link(index).is_closing = true;
            self.touch(index);
        }
    }

    /// The link for the next request of a recorded connection.
    pub(super) fn link_for(&mut self, copy: usize, conn: u32, class: Class, now: u64) -> usize {
        let Some(&index) = self.copies[copy].links.get(&conn) else {
            return self.open_link(copy, conn, 0, now);
        };

        // A pool of HTTP connections sends no request behind a long poll.
        let link = self.link(index);
        let (last_tag, server) =
            (link.queue.back().or(link.in_flight.last()).copied(), link.server);
        if class.is_timed()
            && last_tag.is_some_and(|tag| self.requests[&tag].class == Class::LongPoll)
        {
            self.close_link(copy, conn);
            return self.open_link(copy, conn, server - self.copies[copy].number, now);
        }
        index
    }

    fn link(&mut self, index: usize) -> &mut Link {
        self.links[index].as_mut().expect("a link outlives its requests")
    }

    pub(super) fn enqueue(&mut self, index: usize, tag: u64) {
        self.link(index).queue.push_back(tag);
        self.touch(index);
    }

    pub(super) fn touch(&mut self, index: usize) {
        if let Some(link) = &mut self.links[index]
            && !std::mem::replace(&mut link.is_touched, true)
        {
            self.touched_links.push(index);
        }
    }

    fn dial(&mut self, index: usize, now: u64) {
        let plan = self.run.plan;
        if let Err(error) = self.link(index).dial(plan, now) {
            self.on_failure(index, &error, CODE_CONNECTION_LOST, now);
        }
    }

    pub(super) fn serve_touched_links(&mut self) {
        while !self.touched_links.is_empty() {
            for index in std::mem::take(&mut self.touched_links) {
                self.serve(index);
            }
        }
    }

    fn serve(&mut self, index: usize) {
        let now = self.run.clock.now();
        let Some(link) = &mut self.links[index] else { return };
        link.is_touched = false;
        if !link.has_socket() && !link.queue.is_empty() && now >= link.retry_at {
            self.dial(index, now);
        }

        while self.send_next(index, now) {}
        let link = self.links[index].as_mut().expect("it was found above");
        let result = link.flush(&self.poll, index);
        let (bytes_in, bytes_out) = link.take_traffic();
        self.recorder.on_bytes(bytes_in, bytes_out);

        if link.is_closing && link.queue.is_empty() && link.in_flight.is_empty() {
            self.links[index] = None;
            self.free_links.push(index);
        } else if let Err(error) = result {
            self.on_failure(index, &error, CODE_CONNECTION_LOST, now);
        }
    }

    /// Returns false if the link's queue is empty, or if its first request must wait.
    fn send_next(&mut self, index: usize, now: u64) -> bool {
        let Some(&tag) = self.link(index).queue.front() else { return false };
        let is_blocked = self.awaits_dependency(tag);

        let link = self.links[index].as_mut().expect("it has a request");
        let request = self.requests.get_mut(&tag).expect("it is not finished");
        if is_blocked || !link.try_send(tag, request.request(), &self.copies[link.copy].bindings) {
            link.blocked_at = now;
            return false;
        }

        link.queue.pop_front();
        request.sent_at = Some(now);
        if request.class.is_timed() {
            // A send that has waited for the server is not loadgen's fault.
            let has_waited = request.intended_at <= link.blocked_at.max(self.paused_at);
            let free_at = if has_waited { now } else { request.intended_at };
            self.recorder.on_send(request.intended_at, has_waited, free_at..now);
        }

        // A long poll waits for later requests, so it must not keep those from being read.
        if request.class == Class::LongPoll {
            self.backlog_bytes -= std::mem::take(&mut request.backlog_bytes);
        }

        if request.class == Class::OneWay {
            self.finish(tag, Ok(&Reply::default()), now);
        } else {
            link.in_flight.insert(tag);
        }
        true
    }

    /// If the request must wait, arranges that its link is touched when that may be over.
    fn awaits_dependency(&mut self, tag: u64) -> bool {
        loop {
            let request = self.requests.get_mut(&tag).expect("it is not finished");
            let link = request.link;
            let Some(&dependency) = request.dependencies.last() else { return false };

            if let Some(earlier) = self.requests.get_mut(&dependency) {
                if earlier.waiting_links.last() != Some(&link) {
                    earlier.waiting_links.push(link);
                }
                return true;
            }
            self.requests.entry(tag).and_modify(|request| _ = request.dependencies.pop());
        }
    }

    pub(super) fn on_ready(&mut self, event: ReadyEvent) {
        let index = event.token;
        let Some(link) = &mut self.links[index] else { return };
        let mut received = Vec::new();
        let result = link.on_ready(event, &mut received);
        let now = self.run.clock.now();
        link.active_at = now;

        for message in received {
            match message {
                Received::Reply(tag, reply) if self.link(index).in_flight.remove(&tag) => {
                    self.on_reply(index, tag, &reply, now);
                }
                Received::Reply(..) => {}
                Received::Events(count) => self.recorder.on_events(now, count.into()),
            }
        }
        match result {
            Ok(()) => self.touch(index),
            Err(error) => self.on_failure(index, &error, CODE_CONNECTION_LOST, now),
        }
    }

    /// The starting state must be complete, so the player repeats what a busy server has rejected.
    fn on_reply(&mut self, index: usize, tag: u64, reply: &Reply, now: u64) {
        if self.started_at.is_some() || !is_overload(self.run.plan.protocol(), reply.code) {
            return self.finish(tag, Ok(reply), now);
        }

        self.last_error = Some(code_name(self.run.plan.protocol(), reply.code));
        self.link(index).queue.push_front(tag);
    }

    /// A server may close an idle connection. After any other failure, the link moves on.
    fn on_failure(&mut self, index: usize, error: &io::Error, code: i32, now: u64) {
        let address = self.run.plan.servers().address_for(self.link(index).server);
        let link = self.link(index);
        if !link.has_responded() {
            link.retry_at = now + SWEEP_INTERVAL;
        }
        if !link.has_responded() || !link.in_flight.is_empty() {
            link.server += 1;
            self.last_error = Some(format!("{address}: {error}"));
            self.recorder.on_disconnect();
        }
        self.hang_up(index, code, now);
    }

    fn hang_up(&mut self, index: usize, code: i32, now: u64) {
        self.link(index).hang_up();
        for tag in std::mem::take(&mut self.link(index).in_flight) {
            self.finish(tag, Err(code), now);
        }
        self.touch(index);
    }

    pub(super) fn sweep_links(&mut self, now: u64) {
        let timeout = self.run.plan.clients().timeout_ns();
        for index in 0..self.links.len() {
            let Some(link) = &self.links[index] else { continue };
            let oldest = link.in_flight.first().map(|tag| &self.requests[tag]);

            let waits_since = match oldest {
                Some(poll) if poll.class == Class::LongPoll => {
                    if poll.poll_deadline().is_some_and(|deadline| now > deadline) {
                        self.hang_up(index, CODE_TIMEOUT, now);
                    }
                    continue;
                }
                Some(request) => request.sent_at.unwrap_or(now),
                None if link.queue.is_empty() || link.has_responded() => continue,
                None if link.has_socket() => link.active_at,
                None => {
                    self.touch(index);
                    continue;
                }
            };
            if now > waits_since + timeout {
                self.on_failure(index, &io::Error::other("no response"), CODE_TIMEOUT, now);
            }
        }
    }
}
