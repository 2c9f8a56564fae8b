//! Reads that take more than one turn. They run on a picture of the tree while writes continue.
//!
//! To the client, such a read must appear to happen when the picture was taken. Its watch is therefore set at that moment, and
//! all later events and responses of the connection are queued behind its response.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_door::{Cx, LISTS_MAX, Revoked};
use quorate_realms::tree::Picture;
use quorate_realms::{Flow, Mark};

use super::session::Session;
use super::{Zk, wire};

/// A connection's long reads, oldest first. Boxed because few connections ever have one.
pub(super) type Longs = Option<Box<VecDeque<Long>>>;

/// A read that is being answered.
#[derive(Debug)]
pub(super) struct Long {
    xid: i32,
    code: i32,
    picture: Arc<Picture>,
    query: Vec<u8>,
    mark: Mark,
    reply: Vec<u8>,
    /// Output to send after this read's response.
    behind: Vec<u8>,
    /// If set, the connection is closed for this reason after that output.
    last: Option<&'static str>,
}

impl Session {
    /// The buffer for output to the client. During a long read, this is the queue behind its response.
    pub(super) fn out<'a>(&'a mut self, cx: &'a mut Cx<'_>) -> &'a mut Vec<u8> {
        match self.last_long() {
            Some(long) if !planted::is(Bug::OvertakeLongRead) => &mut long.behind,
            _ => cx.out(),
        }
    }

    /// The size of the unfinished long responses and the output queued behind them.
    pub(super) fn held_out(&self) -> usize {
        self.long.iter().flat_map(|all| all.iter()).map(|long| long.reply.len() + long.behind.len()).sum()
    }

    /// The memory of the long reads.
    pub(super) fn long_bytes(&self) -> usize {
        let bytes = |long: &Long| {
            size_of::<Picture>() + long.query.len() + long.reply.capacity() + long.behind.capacity()
        };
        self.long.iter().flat_map(|all| all.iter()).map(bytes).sum()
    }

    pub(super) fn holds(&self, pictures: &Revoked) -> bool {
        self.long.iter().flat_map(|all| all.iter()).any(|long| pictures.contains(&long.picture))
    }

    pub(super) fn has_many_long(&self) -> bool {
        self.long.as_ref().is_some_and(|all| all.len() >= LISTS_MAX)
    }

    fn last_long(&mut self) -> Option<&mut Long> {
        self.long.as_mut()?.back_mut()
    }

    /// Closes the connection after all queued output.
    pub(super) fn part(&mut self, cx: &mut Cx<'_>, why: &'static str) {
        match self.last_long() {
            Some(long) => long.last = Some(why),
            None => cx.hang_up(why),
        }
    }

    /// Starts a long read on `picture` for the request at the front of the queue.
    pub(super) fn begin_long(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        picture: &Arc<Picture>,
        query: &[u8],
    ) {
        let (xid, code, watched) = self.take_asked(door, cx.now);
        if let Some(note) = watched {
            door.watch(cx.conn, code, &note, None);
        }
        self.long.get_or_insert_default().push_back(Long {
            xid,
            code,
            picture: picture.clone(),
            query: query.to_vec(),
            mark: Mark::default(),
            reply: Vec::new(),
            behind: Vec::new(),
            last: None,
        });
        door.long.push_back(cx.conn);
    }

    /// Works on the oldest long read for one turn. Returns false when it is finished.
    pub(super) fn go_on(&mut self, door: &mut Zk, cx: &mut Cx<'_>) -> bool {
        let Some(all) = &mut self.long else { return false };
        let long = all.front_mut().expect("there is no row without one");
        if long.picture.read_on(&long.query, &mut long.mark, &mut long.reply) == Flow::Again {
            return true;
        }
        let Long { xid, code, reply, behind, last, .. } = all.pop_front().expect("just seen");
        if all.is_empty() {
            self.long = None;
        }
        let reply = door.heed(self, cx.now, code, &reply);
        wire::write_reply(cx.out(), xid, reply);
        cx.out().extend_from_slice(&behind);
        if let Some(why) = last {
            cx.hang_up(why);
        }
        false
    }
}
