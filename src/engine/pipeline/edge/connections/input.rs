//! Passes client input to the session frame by frame, and buffers the input that the session cannot
//! accept yet.

use quorate_api::door::{Consumed, Doors, PendingRequests, StopReason};
use quorate_base::ports::Net;
use quorate_base::{ConnId, work};

use super::{Connections, InputBlock, find_connection};

impl Connections {
    pub(in crate::edge) fn on_bytes(
        &mut self,
        doors: &mut Doors,
        conn: ConnId,
        bytes: &[u8],
        net: &mut impl Net,
    ) {
        self.counters.bytes_in.add(bytes.len() as u64);
        let Some(connection) = find_connection(&mut self.slots, conn) else { return };
        if connection.link.close_reason.is_some() {
            return;
        }
        if connection.input_block == InputBlock::Unblocked {
            self.process_input(doors, conn, bytes, net);
        } else {
            append_input(&mut connection.input, bytes, &mut self.pending);
            self.set_paused(conn, true, net);
        }
        // Check memory now, because a lot of input can arrive between two turns, and parsing can
        // expand it.
        self.update_usage(doors, conn, net);
        self.enforce_memory_limit(doors, net);
    }

    /// Passes the buffered input and then `rest` to the session, and buffers the bytes that it does
    /// not consume.
    fn process_input(
        &mut self,
        doors: &mut Doors,
        conn: ConnId,
        mut rest: &[u8],
        net: &mut impl Net,
    ) {
        let Some(connection) = find_connection(&mut self.slots, conn) else { return };
        connection.input_block = InputBlock::Unblocked;
        let mut input = std::mem::take(&mut connection.input);
        let mut needed_bytes = connection.needed_bytes;
        // First complete the partially buffered frame. Copy only its missing bytes, not all of the
        // new input.
        while !input.is_empty() {
            let missing_bytes = needed_bytes.saturating_sub(input.len());
            if missing_bytes > rest.len() {
                append_input(&mut input, rest, &mut self.pending);
                return self.store_input(conn, input, needed_bytes, InputBlock::Unblocked, net);
            }
            // A session that requests only one more byte does not know the frame's length yet. Copy
            // up to as many bytes as are already buffered, because calling the session once per
            // byte would reparse the whole input each time.
            let copy_len =
                if missing_bytes == 1 { input.len().min(rest.len()) } else { missing_bytes };
            input.extend_from_slice(&rest[..copy_len]);
            rest = &rest[copy_len..];
            let Some(consumed) = self.offer_to_session(doors, conn, &input) else { return };
            input.drain(..consumed.bytes);
            if let Some(input_block) = self.block_reason(conn, consumed.stop) {
                append_input(&mut input, rest, &mut self.pending);
                return self.store_input(conn, input, 1, input_block, net);
            }
            needed_bytes = needed_frame_len(consumed.stop, input.len());
        }
        self.pending.buffers.recycle(input);
        let mut unconsumed_input = rest;
        let mut input_block = None;
        if !rest.is_empty() {
            let Some(consumed) = self.offer_to_session(doors, conn, rest) else { return };
            unconsumed_input = &rest[consumed.bytes..];
            input_block = self.block_reason(conn, consumed.stop);
            needed_bytes = if input_block.is_some() {
                1
            } else {
                needed_frame_len(consumed.stop, unconsumed_input.len())
            };
        }
        if unconsumed_input.is_empty() && input_block.is_none() {
            return self.store_input(conn, Vec::new(), 1, InputBlock::Unblocked, net);
        }
        let mut input = Vec::new();
        append_input(&mut input, unconsumed_input, &mut self.pending);
        self.store_input(
            conn,
            input,
            needed_bytes,
            input_block.unwrap_or(InputBlock::Unblocked),
            net,
        );
    }

    /// Passes `bytes` to the session and returns how much it consumed. Returns `None` if the
    /// connection is closing or closed.
    fn offer_to_session(
        &mut self,
        doors: &mut Doors,
        conn: ConnId,
        bytes: &[u8],
    ) -> Option<Consumed> {
        let consumed = self.with_session(conn, |session, cx| doors.on_bytes(session, cx, bytes))?;
        let connection = find_connection(&mut self.slots, conn)?;
        assert!(consumed.bytes <= bytes.len(), "a session consumed more bytes than it received");
        if connection.link.close_reason.is_some() { None } else { Some(consumed) }
    }

    /// Returns the reason why the remaining input must stay buffered, if any.
    fn block_reason(&self, conn: ConnId, stop: StopReason) -> Option<InputBlock> {
        let has_excess_output =
            self.get(conn)?.unsent_bytes() > self.limits.output_high_water_bytes;
        match stop {
            StopReason::SessionBusy => Some(InputBlock::Session),
            StopReason::NoPermits => Some(InputBlock::Permits),
            StopReason::NeedBytes(_) => has_excess_output.then_some(InputBlock::Output),
        }
    }

    fn store_input(
        &mut self,
        conn: ConnId,
        input: Vec<u8>,
        needed_bytes: usize,
        input_block: InputBlock,
        net: &mut impl Net,
    ) {
        let Some(connection) = find_connection(&mut self.slots, conn) else { return };
        let is_empty = input.is_empty();
        connection.input = input;
        connection.needed_bytes = needed_bytes;
        connection.input_block = input_block;
        self.update_send_blocked(conn);
        match input_block {
            InputBlock::Unblocked => return self.set_paused(conn, false, net),
            InputBlock::Permits => {
                self.counters.throttled.add(1);
                self.parked_connections.push_back(conn);
            }
            // The session is waiting for a commit during a handshake. The client usually waits too,
            // so pause the connection only if more input arrives.
            InputBlock::Session if is_empty => return,
            InputBlock::Session | InputBlock::Output => {}
        }
        self.set_paused(conn, true, net);
    }

    fn set_paused(&mut self, conn: ConnId, is_paused: bool, net: &mut impl Net) {
        if let Some(connection) = find_connection(&mut self.slots, conn)
            && connection.is_paused != is_paused
        {
            connection.is_paused = is_paused;
            net.throttle(conn, is_paused);
        }
    }

    /// Retries input that may no longer be blocked. Returns true if a connection that waits because
    /// of the limit on requests in flight can proceed in the next turn.
    pub(in crate::edge) fn resume(&mut self, doors: &mut Doors, net: &mut impl Net) -> bool {
        let mut connections_to_retry = std::mem::take(&mut self.connections_to_retry);
        for conn in connections_to_retry.drain(..) {
            let Some(connection) = find_connection(&mut self.slots, conn) else { continue };
            connection.is_retrying = false;
            if connection.link.close_reason.is_none()
                && matches!(connection.input_block, InputBlock::Session | InputBlock::Output)
            {
                self.process_input(doors, conn, &[], net);
            }
        }
        // Connections that `process_input` added to `connections_to_retry` again wait for the next
        // turn.
        connections_to_retry.append(&mut self.connections_to_retry);
        self.connections_to_retry = connections_to_retry;
        // Each waiting connection is called at most once per turn.
        let work_limit = self.work + work::TURN_BUDGET;
        for _ in 0..self.parked_connections.len() {
            if !self.pending.can_admit() || self.work >= work_limit {
                break;
            }
            let Some(conn) = self.parked_connections.pop_front() else { break };
            let Some(connection) = find_connection(&mut self.slots, conn) else { continue };
            if !self.pending.can_admit_from(&connection.link) {
                self.parked_connections.push_back(conn);
            } else if std::mem::take(&mut connection.is_parked) {
                self.with_session(conn, |session, cx| doors.on_alarm(session, cx));
            } else if connection.input_block == InputBlock::Permits {
                self.process_input(doors, conn, &[], net);
            }
        }
        let is_admitted = |conn: &ConnId| {
            find_connection(&mut self.slots, *conn)
                .is_some_and(|connection| self.pending.can_admit_from(&connection.link))
        };
        self.pending.can_admit() && self.parked_connections.iter().any(is_admitted)
    }
}

/// Appends to an input buffer, which is allocated on first use.
fn append_input(input: &mut Vec<u8>, bytes: &[u8], pending: &mut PendingRequests) {
    if bytes.is_empty() {
        return;
    }
    if input.capacity() == 0 {
        *input = pending.buffers.take();
    }
    input.extend_from_slice(bytes);
}

/// Returns the bytes that the first frame needs. The result must exceed `available_bytes`, because
/// the edge would otherwise call the session forever.
fn needed_frame_len(stop: StopReason, available_bytes: usize) -> usize {
    let StopReason::NeedBytes(needed_bytes) = stop else {
        unreachable!("the caller handles blocked input")
    };
    assert!(
        needed_bytes > available_bytes,
        "a session waits for {needed_bytes} bytes and has {available_bytes}"
    );
    needed_bytes
}
