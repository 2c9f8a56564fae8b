//! Responses that take more than one turn. They are written from one immutable state, as fast as the client reads.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_door::watch::UNREAD_MAX;
use quorate_door::{Cx, Standing};
use quorate_realms::catalog::State;

use super::reply::{Form, Moment, Reply, Stopped};
use super::request::Asked;
use super::routes::Action;
use super::session::{Doing, Session};
use super::{Config, Consul, rights};

/// A slow reader is disconnected after this time, because its old state pins memory.
const LIFE: Nanos = Nanos(300_000_000_000);

pub struct Long {
    pub asked: Box<Asked>,
    pub state: Arc<State>,
    pub reply: Reply,
    /// Set once the response's head has been sent.
    form: Option<Form>,
    since: Nanos,
}

impl Long {
    pub fn new(asked: Box<Asked>, state: Arc<State>, now: Nanos) -> Long {
        Long { asked, state, reply: Reply::default(), form: None, since: now }
    }

    /// Runs the handler to produce the next part of the response.
    pub fn step(&mut self, config: &Config, standing: &Standing) -> Result<(), Stopped> {
        let Action::Read(read) = self.asked.action else { return Ok(()) };
        let scene = rights::admit(&self.asked, config, standing, &self.state)?;
        let said = read(&self.asked, &scene, &self.state, &mut self.reply);
        self.reply.tell_hidden(&self.asked, &scene);
        said
    }
}

impl Session {
    /// Queues the response. The door calls `continue_long` whenever a turn has time left.
    pub(super) fn begin_long(&mut self, door: &mut Consul, cx: &Cx<'_>, long: Box<Long>) {
        self.doing = Doing::Long(long);
        door.long.push_back(cx.conn);
    }

    /// Writes the next part of a long response.
    pub(super) fn go_on(&mut self, door: &mut Consul, cx: &mut Cx<'_>) {
        let mut long = match std::mem::take(&mut self.doing) {
            Doing::Long(long) => long,
            other => return self.doing = other,
        };
        if cx.out_len() > UNREAD_MAX {
            let end = long.since.plus(LIFE);
            if cx.now >= end {
                return cx.hang_up("its client reads a list too slowly");
            }
            cx.alarm(end);
            cx.alarm_when_read();
            return self.doing = Doing::Long(long);
        }
        let said = long.step(&door.config, cx.standing());
        let is_last = !matches!(said, Err(Stopped::Again));
        if is_last && long.form.is_none() {
            let Long { asked, reply, .. } = *long;
            return self.finish(door, cx, asked, reply, said);
        }
        let Long { asked, reply, form, .. } = &mut *long;
        if reply.has_begun() {
            let now = cx.now;
            let (out, standing) = cx.out_and_standing();
            let at = Moment { standing, now, guard: door.config.guard };
            let (start, is_first) = (out.len(), form.is_none());
            reply.write_part(asked, at, form, is_last, &mut door.press, out);
            if is_first {
                self.closes |= asked.is_old; // HTTP/1.0 has no chunks: closing the connection ends the body.
                self.tell_end(out, start);
            }
        }
        if is_last {
            return self.end(cx);
        }
        self.begin_long(door, cx, long);
    }
}
