//! ZooKeeper's lock recipe, as Curator runs it. A contender creates an ephemeral sequential znode,
//! and watches the znode before its own. A unique prefix lets it find its znode if the response to
//! the creation is lost.

use anyhow::{Result, anyhow, ensure};
use quorate_base::Nanos;
use quorate_zookeeper::realm::acl;
use quorate_zookeeper::realm::jute::{Reader, strings};
use quorate_zookeeper::realm::ops::{code, op};

use super::oracle::{Claim, LOCK_PATH, sequence_of};
use super::{random_deadline, random_release, random_time};
use crate::callers::shared::SharedState;
use crate::callers::{ClientConn, ProtocolClient};
use crate::zk_session::{
    Frame, Session, create_record, malformed, path_and_int_record, read_record, set_data_record,
};

const PERSISTENT: i32 = 0;
const EPHEMERAL_SEQUENTIAL: i32 = 3;

/// What the contender does next. It repeats a step whose response is lost, except for `Create` and
/// `Close`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Rest {
        until: Nanos,
    },
    CreateParent,
    Create,
    List,
    Watch {
        predecessor: Vec<u8>,
    },
    Wait {
        predecessor: Vec<u8>,
    },
    Hold {
        until: Nanos,
    },
    Delete,
    /// Sends a write and `closeSession` together, like a program that exits.
    Close,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    /// The request of the current step.
    Step,
    WriteBeforeClose,
    /// A ping, or the restoration of a watch.
    Other,
}

/// One attempt to get the lock.
#[derive(Default)]
struct Attempt {
    /// The path of the contender's znode, without its sequence number.
    prefix: String,
    /// The whole path, once the contender knows it.
    path: Option<Vec<u8>>,
    deadline: Nanos,
    is_cancelled: bool,
}

pub struct ZkContender {
    conn: ClientConn,
    session: Session<Request>,
    connected_at: Nanos,
    step: Step,
    attempt: Attempt,
}

impl ZkContender {
    pub(super) fn new(mut conn: ClientConn) -> ZkContender {
        ZkContender {
            session: Session::new(conn.rng.between(600, 3_000) as i32),
            conn,
            connected_at: Nanos(0),
            step: Step::Rest { until: Nanos(0) },
            attempt: Attempt::default(),
        }
    }

    fn send(
        &mut self,
        now: Nanos,
        out: &mut Vec<u8>,
        opcode: i32,
        record: &[u8],
        request: Request,
    ) {
        if self.session.pending.is_empty() {
            self.conn.waiting_since = now;
        }
        self.session.send(now, out, opcode, record, request);
    }

    fn has_pending(&self, request: Request) -> bool {
        self.session.pending.iter().any(|(_, pending)| *pending == request)
    }

    fn rest(&mut self, now: Nanos) -> Step {
        Step::Rest { until: random_time(&mut self.conn.rng, now, 30) }
    }

    fn abandon_session(&mut self, shared: &mut SharedState) {
        shared.recipes.on_leave(self.conn.client_id);
        self.session.abandon();
        self.step = Step::Rest { until: Nanos(0) };
    }

    fn begin_attempt(&mut self, now: Nanos, shared: &mut SharedState) {
        let prefix = format!("{LOCK_PATH}/_c_{}-lock-", shared.next_id());
        let claim = Claim::Znode { session: self.session.id, prefix: prefix.clone() };
        shared.recipes.on_wait(self.conn.client_id, claim);

        let deadline = random_deadline(&mut self.conn.rng, now);
        self.attempt = Attempt { prefix, deadline, ..Attempt::default() };
        self.step = Step::Create;
    }

    /// Takes the steps that depend on time. In a stable cluster no attempt is cancelled, because
    /// that would hide a lost event.
    fn advance(&mut self, now: Nanos, shared: &mut SharedState) {
        let client_id = self.conn.client_id;
        let is_overdue = now >= self.attempt.deadline && !shared.recipes.is_stable();
        match self.step {
            Step::Rest { until } if now >= until && shared.recipes.needs_more_grants(client_id) => {
                self.begin_attempt(now, shared);
            }
            Step::Hold { until } if now >= until => {
                shared.recipes.on_leave(client_id);
                self.step = if self.conn.rng.chance(0.3) { Step::Close } else { Step::Delete };
            }
            Step::List | Step::Watch { .. } | Step::Wait { .. }
                if is_overdue && !self.attempt.is_cancelled =>
            {
                shared.recipes.on_leave(client_id);
                shared.stats.lock_cancellations += 1;
                self.attempt.is_cancelled = true;
                self.step = if self.attempt.path.is_some() { Step::Delete } else { Step::List };
            }
            _ => {}
        }
    }

    fn send_step(&mut self, now: Nanos, out: &mut Vec<u8>) {
        let parent = LOCK_PATH.as_bytes();
        let delete_record = |attempt: &Attempt| {
            path_and_int_record(attempt.path.as_deref().unwrap_or_default(), -1)
        };
        let (opcode, record) = match &self.step {
            Step::Rest { .. } | Step::Wait { .. } | Step::Hold { .. } => return,
            Step::CreateParent => (op::CREATE, create_record(parent, b"", acl::OPEN, PERSISTENT)),
            Step::Create => (
                op::CREATE,
                create_record(self.attempt.prefix.as_bytes(), b"", acl::OPEN, EPHEMERAL_SEQUENTIAL),
            ),
            Step::List => (op::GET_CHILDREN, read_record(parent, false)),
            Step::Watch { predecessor } => (op::GET_DATA, read_record(predecessor, true)),
            Step::Delete => (op::DELETE, delete_record(&self.attempt)),
            Step::Close => {
                let (opcode, record) = match self.conn.rng.chance(0.5) {
                    true => (op::DELETE, delete_record(&self.attempt)),
                    false => (op::SET_DATA, set_data_record(parent, b"", -1)),
                };
                self.send(now, out, opcode, &record, Request::WriteBeforeClose);
                (op::CLOSE_SESSION, Vec::new())
            }
        };
        self.send(now, out, opcode, &record, Request::Step);
    }

    /// Handles the response to the current step. The contender repeats the step after an error such
    /// as a full disk.
    fn on_response(
        &mut self,
        now: Nanos,
        err: i32,
        body: &[u8],
        shared: &mut SharedState,
    ) -> Result<()> {
        self.step = match (self.step.clone(), err) {
            (Step::CreateParent, code::OK | code::NODE_EXISTS) => Step::List,
            (Step::Create | Step::List, code::NO_NODE) => Step::CreateParent,
            (Step::Create, code::OK) => {
                self.attempt.path =
                    Reader::new(body).bytes().map_err(malformed)?.map(<[u8]>::to_vec);
                Step::List
            }
            (Step::List, code::OK) => self.on_children(now, body, shared)?,
            (Step::Watch { predecessor }, code::OK) => Step::Wait { predecessor },
            (Step::Watch { .. }, code::NO_NODE) => Step::List,
            (Step::Delete, code::OK | code::NO_NODE) => self.rest(now),
            (Step::Close, _) => {
                shared.stats.pipelined_closes += 1;
                self.conn.should_close = true;
                self.abandon_session(shared);
                self.rest(now)
            }
            (step, _) => step,
        };
        Ok(())
    }

    /// Finds the contender's place in the queue, and returns its next step.
    fn on_children(&mut self, now: Nanos, body: &[u8], shared: &mut SharedState) -> Result<Step> {
        let mut queue: Vec<Vec<u8>> =
            strings(body).map(|name| [LOCK_PATH.as_bytes(), b"/", name].concat()).collect();
        queue.sort_by_key(|path| sequence_of(path));

        let is_own = |path: &Vec<u8>| path.starts_with(self.attempt.prefix.as_bytes());
        let own_count = queue.iter().filter(|path| is_own(path)).count();
        ensure!(
            own_count <= 1,
            "22: a creation on an abandoned connection executed after the session had moved"
        );
        let Some(place) = queue.iter().position(is_own) else {
            let is_live = shared.oracle.tree.sessions.contains_key(&self.session.id);
            ensure!(
                self.attempt.path.is_none() || !is_live,
                "23: a live session has lost its znode"
            );
            return Ok(if self.attempt.is_cancelled { self.rest(now) } else { Step::Create });
        };
        self.attempt.path = Some(queue[place].clone());

        if self.attempt.is_cancelled {
            return Ok(Step::Delete);
        }
        if place > 0 {
            return Ok(Step::Watch { predecessor: queue.swap_remove(place - 1) });
        }

        shared.stats.zk_lock_grants += 1;
        shared.recipes.on_grant(self.conn.client_id, &shared.oracle.tree)?;
        shared.recipes.on_token(self.conn.client_id, sequence_of(&queue[0]))?;
        Ok(Step::Hold { until: random_release(&mut self.conn.rng, now) })
    }

    fn process_frames(&mut self, now: Nanos, shared: &mut SharedState) -> Result<()> {
        while !self.conn.should_close
            && let Some(frame) =
                self.session.next_frame(now, |id| shared.oracle.tree.sessions.contains_key(&id))?
        {
            match frame {
                Frame::Connected => self.conn.is_ready = true,
                Frame::Expired => {
                    self.conn.should_close = true;
                    self.abandon_session(shared);
                }
                Frame::Event { path, .. } => {
                    if self.step == (Step::Wait { predecessor: path }) {
                        self.step = Step::List;
                    }
                }
                Frame::Response { request, err, reply, .. } => {
                    self.conn.waiting_since = now;
                    if request == Request::Step {
                        self.on_response(now, err, &reply[4..], shared)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Invariant 22: an undisturbed server answers the writes before a `closeSession`.
    fn check_unanswered_write(&self, shared: &mut SharedState) {
        let is_undisturbed =
            shared.recipes.stable_since.is_some_and(|since| since < self.connected_at);
        let is_closed = !shared.oracle.tree.sessions.contains_key(&self.session.id);
        if is_undisturbed && is_closed && self.has_pending(Request::WriteBeforeClose) {
            let client_id = self.conn.client_id;
            shared.recipes.violation = Some(format!(
                "22: contender {client_id} got no response to the write before its closeSession"
            ));
        }
    }
}

impl ProtocolClient for ZkContender {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        let is_resting = matches!(self.step, Step::Rest { .. });
        !self.session.pending.is_empty()
            || !self.conn.is_ready && (!is_resting || self.session.id == 0)
    }

    fn connect(&mut self, now: Nanos, _: &mut SharedState) -> Vec<u8> {
        self.connected_at = now;
        let mut out = self.session.handshake();
        if let Step::Wait { predecessor } = &self.step {
            let record = self.session.encode_set_watches(&[vec![&predecessor[..]], vec![], vec![]]);
            self.send(now, &mut out, op::SET_WATCHES, &record, Request::Other);
        }
        out
    }

    /// Sometimes the contender also crashes, and leaves its session to expire.
    fn on_disconnect(&mut self, shared: &mut SharedState) {
        self.check_unanswered_write(shared);
        self.session.disconnect();

        if self.step == Step::Create {
            self.step = Step::List;
        }
        let has_crashed = !shared.recipes.is_stable() && self.conn.rng.chance(0.05);
        if self.step == Step::Close || has_crashed {
            self.abandon_session(shared);
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, _: bool) -> Vec<u8> {
        let mut out = Vec::new();
        if !self.has_pending(Request::Step) {
            self.advance(now, shared);
            self.send_step(now, &mut out);
        }
        if self.session.is_ping_due(now) && self.step != Step::Close {
            self.send(now, &mut out, op::PING, &[], Request::Other);
        }
        out
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        self.session.receive(bytes);
        let result = self.process_frames(now, shared);
        result.map_err(|error| anyhow!("{error} (ZooKeeper contender {})", self.conn.client_id))?;
        Ok(Vec::new())
    }
}
