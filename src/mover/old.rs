//! The old cluster: which members answer, how to log in, and the calls that several tasks make.

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_realms::kv::source::Phase;
use quorate_wire::protobuf::{number_in, put_bytes, put_message, put_number, within};
use quorate_wire::response::{HEADERS_MAX, take_head};

use crate::hub::{Hub, Result, all, ms};
use crate::links::{Asked, Call, Failure, Links};

/// The time limit for an ordinary call.
pub const PATIENCE: Nanos = ms(2000);
/// The user that the mover creates in order to keep others out.
pub const SEAL_USER: &str = "quorate-move";
/// A key for reads that only need the revision.
pub const PROBE: &[u8] = b"quorate-move-probe";
/// How long a request may still take after etcd has elected another leader.
const AFTER_ELECTION: Nanos = ms(150);
const PAGE_MAX: usize = 8 << 20;

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const COMPACT: &str = "/etcdserverpb.KV/Compact";
pub const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
pub const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";

#[derive(Clone, Debug, Default)]
pub struct Status {
    pub cluster: u64,
    pub id: u64,
    pub revision: u64,
    pub version: String,
    pub bytes: u64,
    pub leader: u64,
    pub is_learner: bool,
}

#[derive(Clone, Debug)]
pub struct Member {
    pub status: Result<Status>,
    /// The numbers of other clients' watches and keep-alive streams.
    pub clients: Option<(u64, u64)>,
    /// The last request for its metrics has ended in time.
    pub is_counted: bool,
}

impl Default for Member {
    fn default() -> Member {
        Member { status: Err("it has not been asked yet".into()), clients: None, is_counted: false }
    }
}

/// Builds a message.
pub fn message(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

/// The revision in a response's header.
pub fn revision_in(response: &[u8]) -> u64 {
    number_in(within(response, 1), 3)
}

/// A `RangeRequest` that reads nothing at this revision, or at the current one if it is 0.
pub fn probe(revision: u64) -> Vec<u8> {
    message(|out| {
        put_bytes(out, 1, PROBE);
        put_number(out, 4, revision);
        put_number(out, 9, 1);
    })
}

impl Failure {
    pub fn says(&self, text: &str) -> bool {
        self.text.contains(text)
    }

    pub fn needs_login(&self) -> bool {
        ["user name is empty", "invalid auth token", "revision of auth store is old", "permission denied"]
            .iter()
            .any(|text| self.says(text))
    }

    pub fn is_compacted(&self) -> bool {
        self.says("has been compacted")
    }

    /// Treats the failure with this text as a success.
    pub fn unless(self, text: &str) -> Result<Vec<u8>, Failure> {
        if self.says(text) { Ok(Vec::new()) } else { Err(self) }
    }
}

impl Hub {
    /// Whether a member is etcd's leader. `None` unless it answers, belongs to the old cluster, votes and has a leader.
    fn leads(&self, member: usize) -> Option<bool> {
        let members = self.members.borrow();
        let status = members[member].status.as_ref().ok().filter(|_| self.links.borrow().is_ready(member))?;
        let is_usable = status.cluster == self.source().cluster && status.leader != 0 && !status.is_learner;
        is_usable.then_some(status.leader == status.id)
    }

    pub fn usable(&self) -> impl Iterator<Item = usize> {
        (0..self.config.servers.len()).filter(|member| self.leads(*member).is_some())
    }

    /// A usable member: the leader if possible.
    pub fn best(&self) -> Result<usize, &'static str> {
        self.usable().min_by_key(|member| self.leads(*member) != Some(true)).ok_or("no etcd member answers")
    }

    pub fn begin(
        &self,
        member: usize,
        path: &str,
        messages: &[&[u8]],
        token: &[u8],
        timeout: Option<Nanos>,
    ) -> Call {
        Links::begin(&self.links, self.now(), member, &Asked { path, messages, token, timeout })
    }

    /// Opens a stream with the current token.
    pub fn stream(&self, member: usize, path: &str, message: &[u8]) -> Call {
        self.begin(member, path, &[message], &self.token.borrow(), None)
    }

    /// The next message of a stream, or `None` at its end.
    pub async fn next(&self, call: &Call, patience: Nanos) -> Result<Option<Vec<u8>>, Failure> {
        let next = self.within(patience, self.find(|| call.next())).await;
        next.unwrap_or_else(|| {
            Err(Failure { url: call.url.clone(), text: "it does not answer in time".into() })
        })
    }

    /// Makes one attempt at a call. Returns all its responses.
    pub async fn attempt(
        &self,
        member: usize,
        path: &str,
        messages: &[&[u8]],
        token: &[u8],
        timeout: Nanos,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let attempt = async {
            self.until(|| self.links.borrow().has_room(member)).await;
            let call = self.begin(member, path, messages, token, Some(timeout));
            self.find(|| call.result()).await
        };
        let failure =
            |text: &str| Err(Failure { url: self.config.servers[member].url().into(), text: text.into() });
        // etcd never answers a request that it has passed to a leader that died.
        let lost = async {
            let leader = || {
                self.members.borrow()[member]
                    .status
                    .as_ref()
                    .ok()
                    .map(|status| status.leader)
                    .filter(|id| *id != 0)
            };
            let first = self.find(leader).await;
            self.until(|| leader().is_some_and(|now| now != first)).await;
            self.sleep(AFTER_ELECTION).await;
            failure("etcd's leader has changed during the request")
        };
        self.within(timeout, or(attempt, lost)).await.unwrap_or_else(|| {
            self.links.borrow_mut().close_if_silent(self.now(), member);
            failure("it does not answer in time")
        })
    }

    /// Makes a call as the mover, and logs in if etcd asks for that.
    pub async fn call_many(
        &self,
        member: usize,
        path: &str,
        messages: &[&[u8]],
        timeout: Nanos,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let mut refusals = 0;
        loop {
            let token = self.token.borrow().clone();
            match self.attempt(member, path, messages, &token, timeout).await {
                Err(failure) if failure.needs_login() && refusals == 0 => {
                    self.log_in(member, &token, failure).await?
                }
                // A new token is valid at a member only once that member has applied the login.
                Err(failure) if failure.says("invalid auth token") && refusals < 5 => {
                    self.sleep(ms(50)).await
                }
                result => return result,
            }
            refusals += 1;
        }
    }

    /// A unary call as the mover.
    pub async fn call(&self, member: usize, path: &str, message: &[u8]) -> Result<Vec<u8>, Failure> {
        Ok(self.call_many(member, path, &[message], PATIENCE).await?.pop().unwrap_or_default())
    }

    /// Replaces the token `refused`, unless another task has done so. `why` is returned if there is no user to log in as.
    pub async fn log_in(&self, member: usize, refused: &[u8], why: Failure) -> Result<(), Failure> {
        let _held = self.login.take(self).await;
        if *self.token.borrow() != refused {
            return Ok(());
        }
        let seal = Some((SEAL_USER.to_owned(), self.source().password.clone()))
            .filter(|(_, password)| !password.is_empty());
        let Some((name, password)) = seal.or_else(|| self.services.user.clone()) else {
            self.token.borrow_mut().clear();
            return Err(Failure {
                text: format!("{}; name a user with the role root in `move-user`", why.text),
                ..why
            });
        };
        let request = message(|out| {
            put_bytes(out, 1, name.as_bytes());
            put_bytes(out, 2, password.as_bytes());
        });
        let response =
            self.attempt(member, "/etcdserverpb.Auth/Authenticate", &[&request], &[], ms(5000)).await;
        let response = response
            .map(|all| all.concat())
            .or_else(|failure| failure.unless("authentication is not enabled"))?;
        self.token.replace(within(&response, 2).to_vec());
        Ok(())
    }

    /// etcd's current revision, by a linearizable read. The member has applied all earlier writes afterwards.
    pub async fn revision(&self, member: usize) -> Result<u64, Failure> {
        Ok(revision_in(&self.call(member, RANGE, &probe(0)).await?))
    }

    /// Whether authentication is on, and the revision of its users and roles.
    pub async fn auth_status(&self, member: usize) -> Result<(bool, u64), Failure> {
        let response = self.call(member, "/etcdserverpb.Auth/AuthStatus", &[]).await?;
        Ok((number_in(&response, 2) != 0, number_in(&response, 3)))
    }

    /// Opens a watch on a range from this revision. Responses may come in fragments.
    pub fn watch(&self, member: usize, (key, end): (&[u8], &[u8]), revision: u64) -> Call {
        let request = message(|out| {
            put_message(out, 1, |out| {
                put_bytes(out, 1, key);
                put_bytes(out, 2, end);
                put_number(out, 3, revision);
                put_number(out, 8, 1);
            });
        });
        self.stream(member, "/etcdserverpb.Watch/Watch", &request)
    }

    pub async fn ask_status(&self, member: usize) {
        let response = self.call(member, "/etcdserverpb.Maintenance/Status", &[]).await;
        self.members.borrow_mut()[member].status =
            response.map_err(|failure| failure.text).map(|response| Status {
                cluster: number_in(within(&response, 1), 1),
                id: number_in(within(&response, 1), 2),
                revision: revision_in(&response),
                version: String::from_utf8_lossy(within(&response, 2)).into_owned(),
                bytes: number_in(&response, 3),
                leader: number_in(&response, 4),
                is_learner: number_in(&response, 10) != 0,
            });
    }

    /// Keeps the status of all members current while this node may need them.
    pub async fn survey(&self) {
        let is_needed = || {
            let (source, view) = (self.source(), self.view());
            match source.phase {
                Phase::None => false,
                Phase::Leading => view.leads.is_some() || source.feeds() && source.one_in > 0,
                _ => true,
            }
        };
        let survey = async |member: usize| {
            loop {
                self.until(is_needed).await;
                self.ask_status(member).await;
                let has_leader = || self.usable().any(|other| self.leads(other) == Some(true));
                self.sleep(ms(50)).await;
                self.within(ms(450), self.until(|| self.leads(member).is_none() || !has_leader())).await;
            }
        };
        all((0..self.config.servers.len()).map(survey)).await;
    }

    /// Counts the other clients of each member, by its metrics.
    pub async fn count_clients(&self) {
        let count = async |member: usize| {
            let page = self.within(PATIENCE, self.metrics(member)).await;
            self.members.borrow_mut()[member].is_counted = page.is_some();
            let own = u64::from(self.work.borrow().watching == Some(member));
            let clients = page.flatten().as_deref().and_then(clients_in);
            self.members.borrow_mut()[member].clients =
                clients.map(|(watches, streams)| (watches.saturating_sub(own), streams));
        };
        all((0..self.config.servers.len()).map(count)).await;
    }

    async fn metrics(&self, member: usize) -> Option<String> {
        let (call, mut bytes) = (Links::get(&self.links, self.now(), member, "/metrics"), Vec::new());
        while let Ok(Some(piece)) = self.find(|| call.next()).await
            && bytes.len() < PAGE_MAX
        {
            bytes.extend(piece);
        }
        let mut rest = &bytes[..];
        let mut response = take_head::<HEADERS_MAX>(&mut rest).ok()??;
        response.take_body(&mut rest, PAGE_MAX).ok()?;
        let body = if response.body.is_empty() { rest } else { &response.body };
        Some(String::from_utf8_lossy(body).into_owned())
    }
}

/// The numbers of watches and of open keep-alive streams on a metrics page.
fn clients_in(page: &str) -> Option<(u64, u64)> {
    let sum = |name: &str, label: &str| {
        let lines = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).reduce(|a, b| a + b)
    };
    let [started, handled] = ["grpc_server_started_total", "grpc_server_handled_total"]
        .map(|name| sum(name, "\"LeaseKeepAlive\"").unwrap_or(0.0));
    Some((sum("etcd_debugging_mvcc_watcher_total", "")? as u64, (started - handled) as u64))
}
