//! The state of one connection, and the writing of its responses.

use std::net::IpAddr;
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_door::watch::UNREAD_MAX;
use quorate_door::{Answer, Cx, Level, Outcome, Stop, Taken};
use quorate_realms::catalog::{NO_TOKEN, STATE, State, WATCHED, ops};
use quorate_state::RealmId;
use quorate_wire::chunks::put_chunk;
use quorate_wire::gzip::Press;
use quorate_wire::http1::{Front, HEADERS_MAX, Requests, put_close, take_head};

use super::agent::monitor::{self, Monitor};
use super::archive::Restore;
use super::long::Long;
use super::ops::{Finish, Ops, Written};
use super::reply::{Moment, Refused, Reply, Stopped};
use super::request::{Asked, is_of_foreign_page};
use super::rights::{Guard, On};
use super::routes::Action;
use super::{Consul, LEVEL, Scene, Told, operator, rights, sessions, write};

/// The largest request body. It fits a transaction with a maximal value in base64.
const BODY_MAX: usize = 1 << 20;
/// The start of a snapshot upload, the only request whose body is unbounded.
const ARCHIVE: &[u8] = b"PUT /v1/snapshot";
/// How long a request waits for a leader.
const HOLD: Nanos = Nanos(7_000_000_000);
/// The delay before retrying a read that no quorum confirmed.
const AGAIN: Nanos = Nanos(50_000_000);
/// The time allowed for receiving a request. A snapshot upload must make progress in each such period.
pub(super) const PATIENCE: Nanos = Nanos(30_000_000_000);

/// The error for a write that may or may not have been committed.
pub const LOST: &str = "leadership lost while committing log";
const NO_LEADER: &str = "No cluster leader";
const FOREIGN: &str = "a web page of another host may not ask here; with access control (--consul-acl) it may, if it has a token";

pub struct Session {
    pub(super) from: IpAddr,
    guard: Guard,
    requests: Requests,
    pub(super) doing: Doing,
    /// The connection closes after the current response.
    pub(super) closes: bool,
    /// An endless response has started.
    streams: bool,
    /// When the first bytes of an incomplete request arrived, or 0.
    since: Nanos,
    /// Set if the request's body is a snapshot that has not been read yet.
    coming: Option<Coming>,
}

#[derive(Clone, Copy)]
pub struct Coming {
    /// The body's length. `None` if it is chunked.
    pub length: Option<u64>,
    /// The client wants the connection closed, even after a complete upload.
    pub closes: bool,
}

/// The event that the current request is waiting for.
#[derive(Default)]
pub(super) enum Doing {
    #[default]
    Nothing,
    /// Waiting for a leader.
    Held(Box<Asked>),
    State(Box<Asked>),
    Outcome(Box<Asked>, Finish),
    /// Waiting for a batch of session renewals.
    Renewal(Box<Asked>),
    /// Waiting for the next round of TTL check updates.
    Refresh(Box<Asked>),
    /// A blocking query, with its group and deadline.
    News(u32, Nanos),
    /// Writing a long response in parts, as the client reads them.
    Long(Box<Long>),
    /// Sending a shared response, with the number of bytes sent so far.
    Copied(Arc<Vec<u8>>, usize),
    /// Waiting for more bytes of a snapshot.
    Restoring(Box<Restore>),
    Staged(Box<Restore>),
    /// Streaming log lines until the client disconnects.
    Lines(Box<Monitor>),
    /// Waiting to send the next part of an endless response.
    Repeat(Box<Asked>),
}

impl Session {
    pub fn new(from: IpAddr, guard: Guard) -> Session {
        let (requests, doing) = (Requests::default(), Doing::Nothing);
        let (closes, streams, since, coming) = (false, false, Nanos(0), None);
        Session { from, guard, requests, doing, closes, streams, since, coming }
    }

    /// Whether a blocking query is waiting on this connection.
    pub fn awaits_news(&self) -> bool {
        matches!(self.doing, Doing::News(..))
    }

    pub fn on_bytes(&mut self, door: &mut Consul, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut rest = bytes;
        let stop = loop {
            if let Doing::Restoring(_) = self.doing
                && let Some(stop) = self.take_archive(cx, &mut rest)
            {
                break stop;
            }
            if cx.is_hanging_up() || !matches!(self.doing, Doing::Nothing) {
                break Stop::Session;
            }
            if !cx.admits() {
                break Stop::Permits;
            }
            let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
            let mut length = None;
            let is_archive = rest.starts_with(ARCHIVE);
            let front = if is_archive {
                let (front, found) = take_head(&mut rest, &mut headers, cx.out());
                length = found;
                front
            } else {
                self.requests.take(&mut rest, &mut headers, BODY_MAX, cx.out())
            };
            match front {
                Front::Need(bytes) => {
                    if !rest.is_empty() && self.since == Nanos(0) {
                        self.since = cx.now;
                        cx.alarm(cx.now.plus(PATIENCE));
                    }
                    break Stop::Frame(bytes);
                }
                Front::Bad(status, text) => {
                    self.closes = true;
                    self.refuse(cx, &Refused::new(status, text));
                }
                Front::Whole(request) => {
                    self.since = Nanos(0);
                    // Like Consul, this door does not offer keep-alive to HTTP/1.0 clients.
                    let closes = request.closes || request.is_old;
                    self.coming = is_archive.then_some(Coming { length, closes });
                    // If the upload fails early, close the connection, so that its body is not parsed as requests.
                    self.closes = closes || is_archive;
                    if self.guard == Guard::Off
                        && self.from.is_loopback()
                        && is_of_foreign_page(request.headers)
                    {
                        self.refuse(cx, &Refused::new(403, FOREIGN));
                        continue;
                    }
                    match Asked::new(request, self.from, cx.now) {
                        Ok(asked) => self.begin(door, cx, asked.into()),
                        Err(refused) => self.refuse(cx, &refused),
                    }
                }
            }
        };
        Taken { bytes: bytes.len() - rest.len(), stop }
    }

    fn begin(&mut self, door: &mut Consul, cx: &mut Cx<'_>, mut asked: Box<Asked>) {
        if self.guard == Guard::Off && asked.route.path.starts_with("/v1/acl/") {
            return self.refuse(cx, &Refused::new(401, "ACL support disabled"));
        }
        let level = match asked.level(cx.standing().silence(cx.now)) {
            Ok(_) if asked.is_again => Level::Linearizable,
            Ok(_) if planted::is(Bug::ReadKeyHere) => Level::Local,
            Ok(level) => level,
            Err(refused) => return self.refuse(cx, &refused),
        };
        asked.is_stale = level == Level::Local;
        let is_local = matches!(asked.action, Action::Read(_)) && level == Level::Local;
        if !is_local && !matches!(asked.action, Action::Say(_)) {
            if !cx.serving {
                return self.hold(cx, asked);
            }
            if cx.standing().level < LEVEL {
                if cx.now < asked.since.plus(HOLD) {
                    return self.hold(cx, asked); // A new cluster has not agreed on its feature level yet.
                }
                let text =
                    "a member runs a release that does not know Consul's catalog yet; upgrade all of them";
                return self.refuse(cx, &Refused::new(500, text));
            }
        }
        // Checking permissions requires the state.
        let is_free = asked.route.right.0 == On::Nothing && matches!(asked.action, Action::Say(_));
        match asked.action {
            Action::Read(_) => self.ask(cx, asked, level),
            Action::Restore if asked.has("stale") => {
                self.refuse(cx, &Refused::new(500, "stale not allowed for restore"));
            }
            Action::Refresh(_) if !asked.is_again => self.ask(cx, asked, Level::Local),
            Action::Change(_) | Action::Refresh(_) | Action::Restore => {
                self.ask(cx, asked, Level::Linearizable);
            }
            _ if self.guard != Guard::Off && !is_free => self.ask(cx, asked, Level::Local),
            _ => self.act(door, cx, asked, None),
        }
    }

    /// Holds the request until there is a leader or the wait times out.
    fn hold(&mut self, cx: &mut Cx<'_>, asked: Box<Asked>) {
        let until = asked.since.plus(HOLD);
        if cx.now >= until {
            return self.refuse(cx, &Refused::new(500, NO_LEADER));
        }
        let again = if cx.serving { cx.now.plus(AGAIN) } else { until };
        cx.alarm(again.min(until));
        self.doing = Doing::Held(asked);
    }

    fn ask(&mut self, cx: &mut Cx<'_>, asked: Box<Asked>, level: Level) {
        // `WATCHED` also subscribes this lane to all changes after the returned state.
        let query = if asked.index > 0 || asked.has("hash") { WATCHED } else { STATE };
        cx.read(RealmId::Catalog, level, 0, |out| out.push(query));
        self.doing = Doing::State(asked);
    }

    /// Retries with a linearizable read, because the local state may be stale.
    fn ask_again(&mut self, cx: &mut Cx<'_>, mut asked: Box<Asked>) {
        asked.is_again = true;
        self.ask(cx, asked, Level::Linearizable);
    }

    fn write(
        &mut self,
        door: &mut Consul,
        cx: &mut Cx<'_>,
        asked: Box<Asked>,
        planned: &Ops,
        finish: Result<Finish, Stopped>,
    ) {
        match finish {
            Ok(finish) => {
                cx.write(&write(ops::WRITE), 0, |out| out.extend_from_slice(&planned.payload));
                self.doing = Doing::Outcome(asked, finish);
            }
            Err(Stopped::Touches(timer)) => {
                door.refreshes.ask(cx.now, cx.conn, timer, &planned.payload);
                self.doing = Doing::Refresh(Asked { touched: timer, is_again: true, ..*asked }.into());
            }
            Err(stopped) => self.finish(door, cx, asked, Reply::default(), Err(stopped)),
        }
    }

    /// Continues a TTL check update after its round. The timer reset reaches the leader before this read does.
    pub fn on_refresh(&mut self, cx: &mut Cx<'_>) {
        let level = if planted::is(Bug::RefreshHere) { Level::Local } else { Level::Linearizable };
        match std::mem::take(&mut self.doing) {
            Doing::Refresh(asked) => self.ask(cx, asked, level),
            other => self.doing = other,
        }
    }

    pub fn on_answer(&mut self, door: &mut Consul, cx: &mut Cx<'_>, answer: Answer<'_>) {
        let Doing::State(mut asked) = std::mem::take(&mut self.doing) else { return };
        if let Answer::Changed(verdict) = answer {
            let mut reply = Reply::default();
            let said = operator::changed(&asked, verdict, &mut reply).map_err(Stopped::from);
            return self.finish(door, cx, asked, reply, said);
        }
        let Answer::Catalog(state) = answer else {
            asked.touched = 0; // The next leader has not received the timer reset.
            return self.hold(cx, asked);
        };
        self.act(door, cx, asked, Some(state));
    }

    /// Authorizes the request and runs its handler. `state` is present if the action or the ACL check needs it.
    fn act(&mut self, door: &mut Consul, cx: &mut Cx<'_>, asked: Box<Asked>, state: Option<&Arc<State>>) {
        let fresh = door.fresh_id();
        let admitted = match state {
            Some(state) => rights::admit(&asked, &door.config, cx.standing(), state),
            None => Ok(Scene::new(&door.config, cx.standing())),
        };
        let scene = match admitted {
            Ok(scene) => scene,
            // The token may have just been created through another node.
            Err(refused)
                if !asked.is_again
                    && (refused.text == NO_TOKEN || matches!(asked.action, Action::Refresh(_))) =>
            {
                return self.ask_again(cx, asked);
            }
            Err(refused) => return self.refuse(cx, &refused),
        };
        let (mut reply, mut ops) = (Reply::default(), Ops::new(fresh, scene.by));
        match (asked.action, state) {
            (Action::Say(say), _) => {
                let said = say(&asked, &scene, &mut reply);
                self.finish(door, cx, asked, reply, said);
            }
            (Action::Read(read), Some(state)) => {
                let said = read(&asked, &scene, state, &mut reply);
                reply.tell_hidden(&asked, &scene);
                if let Err(Stopped::Again) = said {
                    let mut long = Long::new(asked, state.clone(), cx.now);
                    long.reply = reply;
                    return self.begin_long(door, cx, long.into());
                }
                self.finish(door, cx, asked, reply, said);
            }
            (Action::Write(plan), _) => {
                let planned = plan(&asked, &scene, &mut ops);
                self.write(door, cx, asked, &ops, planned);
            }
            (Action::Change(plan), Some(state)) => {
                let planned = plan(&asked, &scene, state, &mut ops);
                self.write(door, cx, asked, &ops, planned);
            }
            (Action::Refresh(plan), Some(state)) => {
                let planned = plan(&asked, &scene, state, &mut ops);
                if !asked.is_again && !matches!(planned, Err(Stopped::Touches(_))) {
                    return self.ask_again(cx, asked);
                }
                self.write(door, cx, asked, &ops, planned);
            }
            (Action::Renew, _) => match asked.name("Missing session").map(sessions::parse) {
                Ok(Some(id)) => {
                    let by = scene.by;
                    door.renewals.ask(cx.conn, by, id);
                    self.doing = Doing::Renewal(asked);
                }
                Ok(None) => {
                    let id = String::from_utf8_lossy(asked.key()).into_owned();
                    self.refuse(cx, &Refused::new(404, format!("Session id '{id}' not found")));
                }
                Err(stopped) => self.finish(door, cx, asked, reply, Err(stopped)),
            },
            (Action::Members(plan), _) => match plan(&asked, &scene) {
                Ok(change) => {
                    cx.change_members(change, 0);
                    self.doing = Doing::State(asked);
                }
                Err(refused) => self.refuse(cx, &refused),
            },
            (Action::Restore, Some(state)) => match self.coming.take() {
                Some(coming) => {
                    let restore = Restore::new(asked, coming, &scene, state, fresh);
                    self.begin_archive(cx, restore.into());
                }
                // Uploads are recognized by their literal path, before the body is read.
                None => self.refuse(cx, &Refused::new(400, "a snapshot is put to /v1/snapshot, spelled so")),
            },
            (Action::Read(_) | Action::Change(_) | Action::Refresh(_) | Action::Restore, None) => {
                unreachable!("these ask for the state")
            }
        }
    }

    /// Acts on a handler's result: responds, starts a stream, or parks a blocking query.
    pub(super) fn finish(
        &mut self,
        door: &mut Consul,
        cx: &mut Cx<'_>,
        mut asked: Box<Asked>,
        mut reply: Reply,
        said: Result<(), Stopped>,
    ) {
        match said {
            Ok(()) | Err(Stopped::Again) => {}
            Err(Stopped::Refused(refused)) => reply.refuse(refused),
            Err(Stopped::Follows(monitor)) => {
                reply.begin_stream(self.guard, cx.out());
                self.doing = Doing::Lines(monitor.into());
                return cx.alarm(cx.now.plus(monitor::PAUSE));
            }
            Err(Stopped::Repeats(span)) => {
                if !std::mem::replace(&mut self.streams, true) {
                    reply.begin_stream(self.guard, cx.out());
                }
                put_chunk(cx.out(), &reply.body);
                self.doing = Doing::Repeat(asked);
                return cx.alarm(cx.now.plus(span));
            }
            Err(Stopped::Touches(_)) => unreachable!("only writes are signs of life"),
            Err(Stopped::Said(said)) => reply = *said,
            Err(Stopped::Goes(action)) => {
                asked.action = action;
                return self.begin(door, cx, asked);
            }
            Err(Stopped::Waits(news)) => {
                let wait = asked.wait().unwrap_or(HOLD);
                // Jitter keeps clients that arrived together from timing out together.
                let jitter = (cx.now.0 ^ u64::from(cx.conn.slot).wrapping_mul(0x9e37_79b9_7f4a_7c15))
                    % (wait.0 / 16).max(1);
                let until = asked.since.plus(wait).plus(Nanos(jitter));
                cx.alarm(until);
                asked.was_missing = reply.is_missing;
                self.doing = Doing::News(door.waits.join(*asked, &news, cx.conn), until);
                return;
            }
        }
        self.say(cx, &asked, &reply, &mut door.press);
    }

    fn say(&mut self, cx: &mut Cx<'_>, asked: &Asked, reply: &Reply, press: &mut Press) {
        let now = cx.now;
        let (out, standing) = cx.out_and_standing();
        let start = out.len();
        reply.write(asked, Moment { standing, now, guard: self.guard }, press, out);
        self.tell_end(out, start);
        self.end(cx);
    }

    pub fn refuse(&mut self, cx: &mut Cx<'_>, refused: &Refused) {
        if self.streams {
            return cx.hang_up("an answer without end could not go on");
        }
        let start = cx.out().len();
        refused.write(self.guard, cx.out());
        self.tell_end(cx.out(), start);
        self.end(cx);
    }

    /// Adds `Connection: close` to the response at `start` if the connection will close.
    pub(super) fn tell_end(&self, out: &mut Vec<u8>, start: usize) {
        if self.closes {
            put_close(out, start);
        }
    }

    /// Sends an error and closes the connection.
    pub fn refuse_all(&mut self, cx: &mut Cx<'_>, refused: &Refused) {
        self.closes = true;
        self.refuse(cx, refused);
    }

    /// Responds to a pending session renewal.
    pub fn answer(&mut self, cx: &mut Cx<'_>, reply: &Reply) {
        if let Doing::Renewal(asked) = std::mem::take(&mut self.doing) {
            self.say(cx, &asked, reply, &mut Press::default());
        }
    }

    /// Ends the request after its whole response has been written.
    pub(super) fn end(&mut self, cx: &mut Cx<'_>) {
        cx.alarm(Nanos::MAX);
        self.doing = Doing::Nothing;
        if self.closes {
            cx.hang_up("its client wants the connection closed");
        }
    }

    /// Delivers a group's result to this connection's blocking query.
    pub(super) fn on_news(&mut self, door: &mut Consul, cx: &mut Cx<'_>, group: u32, told: &Told) {
        if !matches!(self.doing, Doing::News(of, _) if of == group) {
            return;
        }
        cx.alarm(Nanos::MAX);
        match told {
            Told::Response(response) => self.copy(cx, response.clone(), 0),
            Told::State(asked, state) => {
                self.begin_long(door, cx, Long::new(asked.clone(), state.clone(), cx.now).into());
            }
        }
    }

    /// Sends as much of a shared response as the output buffer's limit allows.
    fn copy(&mut self, cx: &mut Cx<'_>, response: Arc<Vec<u8>>, from: usize) {
        let end = response.len().min(from + UNREAD_MAX.saturating_sub(cx.out_len()));
        let start = cx.out().len();
        cx.out().extend_from_slice(&response[from..end]);
        if from == 0 {
            self.tell_end(cx.out(), start);
        }
        if end == response.len() {
            return self.end(cx);
        }
        cx.alarm_when_read();
        self.doing = Doing::Copied(response, end);
    }

    pub fn on_outcome(&mut self, door: &mut Consul, cx: &mut Cx<'_>, outcome: Outcome<'_>) {
        let (asked, finish) = match std::mem::take(&mut self.doing) {
            Doing::Outcome(asked, finish) => (asked, finish),
            Doing::Staged(restore) => return self.on_staged(door, cx, restore, outcome),
            _ => return,
        };
        let mut reply = Reply::default();
        let said = match outcome {
            Outcome::Done { reply: bytes, .. } => {
                Written::open(bytes).and_then(|written| finish(&asked, &written, &mut reply))
            }
            Outcome::Unknown if planted::is(Bug::LostIsUndone) => Err(Refused::new(500, NO_LEADER)),
            Outcome::Unknown => Err(Refused::new(500, LOST)),
        };
        said.err().into_iter().for_each(|refused| reply.refuse(refused));
        self.say(cx, &asked, &reply, &mut door.press);
    }

    pub fn on_alarm(&mut self, door: &mut Consul, cx: &mut Cx<'_>) {
        match std::mem::take(&mut self.doing) {
            Doing::Held(asked) => self.begin(door, cx, asked),
            Doing::News(group, until) if cx.now >= until => {
                let Some(asked) = door.waits.leave(group, cx.conn) else { return };
                self.begin(door, cx, Asked { is_due: true, since: cx.now, ..asked }.into());
            }
            Doing::Copied(response, from) => self.copy(cx, response, from),
            Doing::Long(long) => self.begin_long(door, cx, long),
            Doing::Nothing if self.since > Nanos(0) => {
                let until = self.since.plus(PATIENCE);
                if cx.now < until {
                    return cx.alarm(until);
                }
                self.closes = true;
                self.refuse(cx, &Refused::early(408, "the rest of the request has not come"));
            }
            Doing::Restoring(restore) => self.look_at_archive(cx, restore),
            Doing::Lines(mut monitor) => {
                let unread = cx.out_len();
                monitor.go_on(unread, cx.out());
                cx.alarm(cx.now.plus(monitor::PAUSE));
                self.doing = Doing::Lines(monitor);
            }
            Doing::Repeat(asked) if cx.out_len() == 0 => self.ask(cx, asked, Level::Local),
            Doing::Repeat(asked) => {
                self.doing = Doing::Repeat(asked);
                cx.alarm(cx.now.plus(monitor::PAUSE)); // The client has not read the previous part yet.
            }
            other => self.doing = other,
        }
    }

    pub fn on_serving(&mut self, door: &mut Consul, cx: &mut Cx<'_>) {
        if cx.serving && matches!(self.doing, Doing::Held(_)) {
            self.on_alarm(door, cx);
        }
    }

    /// The id of this connection's snapshot upload, if the catalog holds staged records for it.
    pub fn staged(&self) -> Option<u64> {
        if let Doing::Restoring(restore) | Doing::Staged(restore) = &self.doing {
            restore.staged()
        } else {
            None
        }
    }

    /// The group of this connection's blocking query.
    pub fn group(&self) -> Option<u32> {
        if let Doing::News(group, _) = self.doing { Some(group) } else { None }
    }
}
