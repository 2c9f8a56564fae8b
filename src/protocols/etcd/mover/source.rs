//! The client for the source cluster: member health, authentication, and the calls that several
//! tasks share.

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_codecs::etcd::{
    AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, EmptyRequest, RangeRequest, Rpc,
    WatchCreateRequest, WatchRequest, rpc,
};
use quorate_codecs::protobuf::{DecodeError, Message};
use quorate_codecs::response::{HEADERS_MAX, take_head};
use quorate_kv::move_state::Phase;

use crate::mover::error::{CallError, Error, Result};
use crate::mover::links::{Call, CallSpec, Links};
use crate::mover::ms;
use crate::mover::shared::{Shared, join_all};

/// The time limit for an ordinary call.
pub const CALL_TIMEOUT: Nanos = ms(2000);
/// The etcd user that the mover creates for itself before it enables authentication to lock out
/// other clients (see `fence::seal`).
pub const SEAL_USER: &str = "quorate-move";
pub const CREDENTIALS_ADVICE: &str =
    "name a user with the role root in `move-user`, and restart the nodes";
/// The key that the mover reads when it needs only the revision in the response.
pub const PROBE_KEY: &[u8] = b"quorate-move-probe";
/// How long a pending call may still take after etcd has elected a new leader.
const ELECTION_GRACE: Nanos = ms(150);
const METRICS_BYTES_MAX: usize = 8 << 20;

#[derive(Clone, Debug, Default)]
pub struct MemberStatus {
    pub cluster_id: u64,
    pub id: u64,
    pub revision: u64,
    pub version: String,
    pub db_size: u64,
    pub leader: u64,
    pub is_learner: bool,
}

impl MemberStatus {
    pub fn is_too_old(&self) -> bool {
        let minor_version = self
            .version
            .strip_prefix("3.")
            .and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
        minor_version.is_none_or(|minor_version| minor_version < 5)
    }
}

/// The numbers of watches and keep-alive streams that other clients have on a member.
#[derive(Clone, Copy, Debug)]
pub struct ClientCounts {
    pub watches: u64,
    pub keep_alives: u64,
}

#[derive(Clone, Debug)]
pub struct SourceMember {
    /// The latest status, or the reason why it is unknown.
    pub status: Result<MemberStatus, String>,
    pub client_counts: Option<ClientCounts>,
    /// Whether the last request for the member's metrics, from which `client_counts` comes,
    /// completed in time.
    pub is_counted: bool,
    /// Whether this process has seen a member of the source cluster at this address.
    pub was_source: bool,
}

impl Default for SourceMember {
    fn default() -> SourceMember {
        SourceMember {
            status: Err("it has not been contacted yet".into()),
            client_counts: None,
            is_counted: false,
            was_source: false,
        }
    }
}

/// A count-only read of `PROBE_KEY` at `revision`, or at the current revision if `revision` is 0.
pub fn probe_request(revision: u64) -> RangeRequest {
    RangeRequest { key: PROBE_KEY.into(), revision, count_only: true, ..RangeRequest::default() }
}

impl CallError {
    fn malformed(url: &str, error: &DecodeError) -> CallError {
        CallError { url: url.into(), text: format!("its response is malformed: {error}") }
    }

    pub fn contains(&self, text: &str) -> bool {
        self.text.contains(text)
    }

    pub fn needs_login(&self) -> bool {
        let error_texts = [
            "user name is empty",
            "invalid auth token",
            "revision of auth store is old",
            "permission denied",
        ];
        error_texts.iter().any(|text| self.contains(text))
    }

    pub fn is_denial(&self) -> bool {
        ["user name is empty", "authentication failed", "permission denied"]
            .iter()
            .any(|text| self.contains(text))
    }

    pub fn is_compacted(&self) -> bool {
        self.contains("has been compacted")
    }

    /// Converts the error into an empty response if the error's message contains `text`.
    pub fn ignore<T: Default>(self, text: &str) -> Result<T, CallError> {
        if self.contains(text) { Ok(T::default()) } else { Err(self) }
    }
}

impl Shared {
    /// Whether a member is etcd's leader, or `None` if the member is unusable. A usable member
    /// responds, belongs to the source cluster, is a voter and has a leader.
    fn is_leader(&self, member: usize) -> Option<bool> {
        let members = self.members.borrow();
        let status = members[member]
            .status
            .as_ref()
            .ok()
            .filter(|_| self.links.borrow().is_ready(member))?;
        let is_usable = status.cluster_id == self.move_state().cluster_id
            && status.leader != 0
            && !status.is_learner;
        is_usable.then_some(status.leader == status.id)
    }

    pub fn usable_members(&self) -> impl Iterator<Item = usize> {
        (0..self.config.servers.len()).filter(|member| self.is_leader(*member).is_some())
    }

    /// Returns a usable member, preferably etcd's leader.
    pub fn best_member(&self) -> Result<usize> {
        self.usable_members()
            .min_by_key(|member| self.is_leader(*member) != Some(true))
            .ok_or(Error::NoMember)
    }

    pub fn start_call(&self, member: usize, spec: &CallSpec<'_>) -> Call {
        Links::start_call(&self.links, self.now(), member, spec)
    }

    /// Opens a stream with the current token.
    pub fn open_stream<M: Message, R>(&self, member: usize, rpc: Rpc<M, R>, request: &M) -> Call {
        let request = request.encode_to_vec();
        let token = self.token.borrow();
        self.start_call(
            member,
            &CallSpec { path: rpc.path, messages: &[&request], token: &token, timeout: None },
        )
    }

    /// Waits for the next message of a stream. Returns `None` at its end.
    pub async fn next_message<M: Message + Default>(
        &self,
        call: &Call,
    ) -> Result<Option<M>, CallError> {
        let Some(message) = self.wait_for(|| call.next_message()).await? else { return Ok(None) };
        M::decode(&message[..]).map(Some).map_err(|error| CallError::malformed(&call.url, &error))
    }

    pub async fn next_message_within<M: Message + Default>(
        &self,
        call: &Call,
        timeout: Nanos,
    ) -> Result<Option<M>, CallError> {
        let message = self.timeout(timeout, self.next_message(call)).await;
        message.unwrap_or_else(|| Err(CallError::timed_out(call.url.clone())))
    }

    /// Decodes a response from `member`.
    pub fn decode<M: Message + Default>(
        &self,
        member: usize,
        response: &[u8],
    ) -> Result<M, CallError> {
        M::decode(response)
            .map_err(|error| CallError::malformed(&self.config.servers[member].url(), &error))
    }

    /// Makes one attempt at a call. Returns all its responses.
    pub async fn call_once(
        &self,
        member: usize,
        path: &str,
        messages: &[&[u8]],
        token: &[u8],
        timeout: Nanos,
    ) -> Result<Vec<Vec<u8>>, CallError> {
        let attempt = async {
            self.wait_until(|| self.links.borrow().has_capacity(member)).await;
            let call = self
                .start_call(member, &CallSpec { path, messages, token, timeout: Some(timeout) });
            self.wait_for(|| call.take_result()).await
        };

        let member_url = || self.config.servers[member].url().into();
        // etcd never responds to a request that it forwarded to a failed leader, so give up soon
        // after a leader change.
        let leader_change = async {
            let current_leader = || {
                self.members.borrow()[member]
                    .status
                    .as_ref()
                    .ok()
                    .map(|status| status.leader)
                    .filter(|id| *id != 0)
            };
            let initial_leader = self.wait_for(current_leader).await;
            self.wait_until(|| current_leader().is_some_and(|id| id != initial_leader)).await;
            self.sleep(ELECTION_GRACE).await;
            Err(CallError {
                url: member_url(),
                text: "etcd's leader has changed during the request".into(),
            })
        };

        self.timeout(timeout, or(attempt, leader_change)).await.unwrap_or_else(|| {
            self.links.borrow_mut().close_if_silent(self.now(), member);
            Err(CallError::timed_out(member_url()))
        })
    }

    /// Makes a call with any number of request messages, using the mover's credentials. Logs in and
    /// retries if etcd requires authentication.
    pub async fn call_many(
        &self,
        member: usize,
        path: &str,
        messages: &[&[u8]],
        timeout: Nanos,
    ) -> Result<Vec<Vec<u8>>, CallError> {
        let mut retry_count = 0;
        loop {
            let token = self.token.borrow().clone();
            match self.call_once(member, path, messages, &token, timeout).await {
                Err(error) if error.needs_login() && retry_count == 0 => {
                    self.log_in(member, &token, error).await?
                }
                // A new token is valid at a member only once that member has applied the login.
                Err(error) if error.contains("invalid auth token") && retry_count < 5 => {
                    self.sleep(ms(50)).await
                }
                result => return result,
            }
            retry_count += 1;
        }
    }

    /// Makes a unary call with the mover's credentials.
    pub async fn call<Request: Message, Response: Message + Default>(
        &self,
        member: usize,
        rpc: Rpc<Request, Response>,
        request: &Request,
    ) -> Result<Response, CallError> {
        self.call_within(member, rpc, request, CALL_TIMEOUT).await
    }

    pub async fn call_within<Request: Message, Response: Message + Default>(
        &self,
        member: usize,
        rpc: Rpc<Request, Response>,
        request: &Request,
        timeout: Nanos,
    ) -> Result<Response, CallError> {
        match self.call_many(member, rpc.path, &[&request.encode_to_vec()], timeout).await {
            Err(error) if error.is_denial() => {
                self.record_denial();
                Err(CallError { text: format!("{}; {CREDENTIALS_ADVICE}", error.text), ..error })
            }
            result => self.decode(member, &result?.concat()),
        }
    }

    /// Logs in to replace `rejected_token`, unless another task has already replaced it. Returns
    /// `error` if the mover has no credentials.
    pub async fn log_in(
        &self,
        member: usize,
        rejected_token: &[u8],
        error: CallError,
    ) -> Result<(), CallError> {
        let _guard = self.login_lock.lock(self).await;
        if *self.token.borrow() != rejected_token {
            return Ok(());
        }
        let seal_user = Some((SEAL_USER.to_owned(), self.move_state().password.clone()))
            .filter(|(_, password)| !password.is_empty());
        let Some((name, password)) = seal_user.or_else(|| self.services.user.clone()) else {
            self.token.borrow_mut().clear();
            return Err(error);
        };
        let request = AuthenticateRequest { name, password }.encode_to_vec();
        let result =
            self.call_once(member, rpc::AUTHENTICATE.path, &[&request], &[], ms(5000)).await;
        let responses = result.or_else(|error| error.ignore("authentication is not enabled"))?;
        let AuthenticateResponse { token, .. } = self.decode(member, &responses.concat())?;
        self.token.replace(token.into());
        Ok(())
    }

    /// Returns etcd's current revision from a linearizable read. On return, the member has applied
    /// all earlier writes.
    pub async fn source_revision(&self, member: usize) -> Result<u64, CallError> {
        Ok(self
            .call(member, rpc::RANGE, &probe_request(0))
            .await?
            .header
            .unwrap_or_default()
            .revision)
    }

    pub async fn auth_status(&self, member: usize) -> Result<AuthStatusResponse, CallError> {
        self.call(member, rpc::AUTH_STATUS, &EmptyRequest {}).await
    }

    /// Opens a watch on a key range, starting at `revision`. Responses may be fragmented.
    pub fn watch(&self, member: usize, (key, end): (&[u8], &[u8]), revision: u64) -> Call {
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: end.into(),
            start_revision: revision,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        self.open_stream(
            member,
            rpc::WATCH,
            &WatchRequest { create: Some(create), ..WatchRequest::default() },
        )
    }

    pub async fn refresh_status(&self, member: usize) {
        let result = self.call(member, rpc::STATUS, &EmptyRequest {}).await;
        self.members.borrow_mut()[member].status =
            result.map_err(|error| error.text).map(|status| {
                let header = status.header.unwrap_or_default();
                MemberStatus {
                    cluster_id: header.cluster_id,
                    id: header.member_id,
                    revision: header.revision,
                    version: status.version,
                    db_size: status.db_size,
                    leader: status.leader,
                    is_learner: status.is_learner,
                }
            });
        let member = &mut self.members.borrow_mut()[member];
        if member
            .status
            .as_ref()
            .is_ok_and(|status| status.cluster_id == self.move_state().cluster_id)
        {
            member.was_source = true;
            self.confirm("cluster_id");
        }
    }

    /// Keeps the status of all members current while this node may need to call etcd.
    pub async fn poll_members(&self) {
        let is_needed = || {
            let state = self.move_state();
            let applied_state = self.applied();
            match state.phase {
                Phase::None => false,
                Phase::Leading => {
                    applied_state.leader_epoch.is_some()
                        || state.is_reverse_replicating() && state.sample_interval > 0
                }
                _ => true,
            }
        };

        let poll_member = async |member: usize| {
            loop {
                self.wait_until(is_needed).await;
                self.refresh_status(member).await;
                let has_leader =
                    || self.usable_members().any(|other| self.is_leader(other) == Some(true));
                self.sleep(ms(50)).await;
                self.timeout(
                    ms(450),
                    self.wait_until(|| self.is_leader(member).is_none() || !has_leader()),
                )
                .await;
            }
        };

        join_all((0..self.config.servers.len()).map(poll_member)).await;
    }

    /// Counts the watches and keep-alive streams that other clients have on each etcd member, using
    /// the member's metrics. The movers renew leases on short streams of their own, so this takes
    /// the lowest of up to `samples_max` counts.
    pub async fn count_clients(&self, samples_max: usize) {
        let count_member_clients = async |member: usize| {
            let mut lowest = None::<ClientCounts>;
            let mut is_counted = false;
            for _ in 0..samples_max {
                let page = self.timeout(CALL_TIMEOUT, self.fetch_metrics(member)).await;
                is_counted |= page.is_some();
                let Some(counts) = page.flatten().as_deref().and_then(parse_client_counts) else {
                    break;
                };

                let own_watch_count = u64::from(self.leader.borrow().watch_member == Some(member));
                let lowest = lowest.get_or_insert(counts);
                lowest.watches = lowest.watches.min(counts.watches.saturating_sub(own_watch_count));
                lowest.keep_alives = lowest.keep_alives.min(counts.keep_alives);
                if lowest.watches + lowest.keep_alives == 0 {
                    break;
                }
                self.sleep(ms(20)).await;
            }

            let member = &mut self.members.borrow_mut()[member];
            member.client_counts = lowest;
            member.is_counted = is_counted;
            lowest.is_some()
        };

        if !join_all((0..self.config.servers.len()).map(count_member_clients))
            .await
            .contains(&false)
        {
            self.confirm("clients");
        }
    }

    async fn fetch_metrics(&self, member: usize) -> Option<String> {
        let call = Links::http_get(&self.links, self.now(), member, "/metrics");
        let mut bytes = Vec::new();
        while let Ok(Some(piece)) = self.wait_for(|| call.next_message()).await
            && bytes.len() < METRICS_BYTES_MAX
        {
            bytes.extend(piece);
        }
        let mut rest = &bytes[..];
        let mut response = take_head::<HEADERS_MAX>(&mut rest).ok()??;
        response.take_body(&mut rest, METRICS_BYTES_MAX).ok()?;
        let body = if response.body.is_empty() { rest } else { &response.body };
        Some(String::from_utf8_lossy(body).into_owned())
    }
}

/// Reads the numbers of watches and keep-alive streams from etcd's metrics page. They include the
/// mover's own watch.
fn parse_client_counts(page: &str) -> Option<ClientCounts> {
    let sum_metric = |name: &str, label: &str| {
        let lines = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).reduce(|a, b| a + b)
    };
    let [started_count, handled_count] = ["grpc_server_started_total", "grpc_server_handled_total"]
        .map(|name| sum_metric(name, "\"LeaseKeepAlive\"").unwrap_or(0.0));
    let watches = sum_metric("etcd_debugging_mvcc_watcher_total", "")? as u64;
    Some(ClientCounts { watches, keep_alives: (started_count - handled_count) as u64 })
}
