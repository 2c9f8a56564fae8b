//! Calls that wait for a permit, or for their client to read pending output.

use quorate_door::watch::UNREAD_MAX;
use quorate_door::{Cx, Level};

use super::Etcd;
use super::ask::ask_picture;
use super::session::{Doing, Grpc, Session};

impl Session {
    /// Resumes parked calls, oldest first.
    pub(super) fn unpark(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        for _ in 0..self.grpc().parked.len() {
            let grpc = self.grpc();
            if grpc.is_crowded(cx) {
                return cx.alarm_when_read();
            }
            if !cx.admits() {
                return cx.alarm_when_admitted();
            }
            let Some(stream) = grpc.parked.pop_front() else { return };
            let Some(call) = grpc.server.call(stream) else { continue };
            if matches!(call.doing, Doing::Long(_) | Doing::Work(_)) {
                match self.may_work(cx, stream) {
                    true => self.wake(cx, stream),
                    false => self.park(cx, stream), // Waking the call now would make it spin.
                }
                continue;
            }
            let (method, message) = (call.method, std::mem::take(&mut call.message));
            call.doing = Doing::Listening;
            grpc.server.release(message.len(), cx.out());
            self.on_message(door, cx, stream, method, &message);
        }
    }

    /// Resumes a long call after its client has read more output.
    fn wake(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let grpc = self.grpc();
        if let Some(call) = grpc.server.call(stream)
            && let Doing::Long(long) = &mut call.doing
            && let Some((key, end)) = long.wake()
        {
            cx.user = call.user;
            return ask_picture(cx, Level::Local, u64::from(stream), key, end);
        }
        grpc.long.push_back(stream);
    }

    /// Suspends a long call until its client has read the previous part.
    pub(super) fn park(&mut self, cx: &mut Cx<'_>, stream: u32) {
        self.grpc().parked.push_back(stream);
        cx.alarm_when_read();
    }
}

impl Grpc {
    /// Whether the connection has too much unread output to start another call.
    pub fn is_crowded(&self, cx: &Cx<'_>) -> bool {
        self.server.unsent() + cx.out_len() > 4 * UNREAD_MAX
    }

    /// Explains why a call has timed out. Returns `None` for methods that may wait indefinitely.
    pub fn held_up_by(&mut self, stream: u32) -> Option<&'static str> {
        let has_answer = self.server.unsent_of(stream) > 0;
        let call = self.server.call(stream).filter(|call| !call.method.is_patient())?;
        Some(match call.doing {
            _ if has_answer => "the client has not read the response",
            Doing::Listening => "the client has not sent the whole request",
            Doing::Parked => "the client had too much unread output, or too many requests were pending",
            _ => "the cluster has not answered",
        })
    }
}
