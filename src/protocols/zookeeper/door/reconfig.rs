//! ZooKeeper's `reconfig` request, which adds, removes or changes members.
//!
//! The door reads the current members and the client's permission from the state, and sends the
//! change to the leader. It responds with `/zookeeper/config` once that znode shows the change. The
//! connection's other requests wait meanwhile.

use quorate_api::door::{Consistency, Cx, ReadResult, SessionAccess};
use quorate_base::{ChangeOutcome, MEMBERS_MAX, MemberChange, MemberInfo, Nanos};

use super::audit::log_success;
use super::session::Session;
use super::{Zk, wire};
use crate::realm::jute::Reader;
use crate::realm::ops::code;
use crate::realm::read::{Query, internal_op};
use crate::realm::servers::ServerSpec;
use crate::realm::{Tree, config};

/// The time limit for a membership change. It is short because the client's pings queue behind the
/// request, and a client disconnects from a server that has been silent for two thirds of the
/// session timeout.
const TIMEOUT: Nanos = Nanos(5_000_000_000);

/// The delay before a retry when this node's view of the members differs from the leader's.
const RETRY_DELAY: Nanos = Nanos(20_000_000);

/// ZooKeeper requires at least two voters by default.
const VOTERS_MIN: usize = 2;

/// A requested membership change and its progress.
#[derive(Debug)]
pub struct Reconfig {
    /// The servers to add or change, as the client has sent them.
    joining: Option<String>,
    /// The ids of the servers to remove, as the client has sent them.
    leaving: Option<String>,
    /// The complete new membership, as the client has sent it. If set, it overrides `joining` and
    /// `leaving`.
    members: Option<String>,
    /// The expected version of the current configuration, or -1 for any.
    version: i64,
    deadline: Nanos,
    /// The target membership, or `None` until the change is sent to the leader.
    target: Option<Vec<MemberInfo>>,
}

/// The next step of a change.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    ReadConfig,
    Propose(MemberChange),
    /// Wait until `/zookeeper/config` changes, or until this time.
    Wait(Nanos),
    /// Respond with the configuration that was just read.
    Reply,
    Reject(i32),
    Disconnect,
}

impl Reconfig {
    /// Decodes a request. `record` must already be validated.
    pub fn new(record: &[u8], now: Nanos, timeout_ms: i32) -> Reconfig {
        let mut reader = Reader::new(record);
        let mut read_text =
            || reader.bytes().ok().flatten().map(|text| String::from_utf8_lossy(text).into_owned());
        let joining = read_text();
        let leaving = read_text();
        let members = read_text();
        let timeout = TIMEOUT.min(Nanos::from_millis(timeout_ms.max(0) as u64 / 3));
        let version = reader.i64().unwrap_or(-1);
        Reconfig { joining, leaving, members, version, deadline: now.plus(timeout), target: None }
    }

    /// Handles the reply to an `internal_op::CONFIG` query.
    fn on_config(&mut self, now: Nanos, reply: &[u8]) -> Action {
        let mut reader = Reader::new(reply);
        let (Ok(is_allowed), Ok(data)) = (reader.bool(), reader.bytes()) else {
            return Action::Disconnect;
        };
        // A standalone server has an empty configuration.
        let Some((servers, version)) = data.and_then(parse_config) else {
            return Action::Reject(code::UNIMPLEMENTED);
        };

        let from: Vec<MemberInfo> = servers.iter().map(member_info).collect();
        if let Some(to) = &self.target {
            return match from == *to {
                true => Action::Reply,
                false if now < self.deadline => Action::Wait(self.deadline),
                false => Action::Reject(code::NEW_CONFIG_NO_QUORUM),
            };
        }

        if self.version != -1 && self.version != version {
            return Action::Reject(code::BAD_VERSION);
        }

        match self.target_servers(servers) {
            Err(error_code) => Action::Reject(error_code),
            Ok(_) if !is_allowed => Action::Reject(code::NO_AUTH),
            Ok(target_servers) => {
                let to: Vec<MemberInfo> = target_servers.iter().map(member_info).collect();
                self.target = Some(to.clone());
                Action::Propose(MemberChange::Reconfigure { from, to })
            }
        }
    }

    fn on_change_outcome(&mut self, now: Nanos, outcome: ChangeOutcome) -> Action {
        match outcome {
            ChangeOutcome::Done => Action::ReadConfig,
            ChangeOutcome::Unknown => Action::Disconnect,
            ChangeOutcome::Outdated if self.version != -1 => Action::Reject(code::BAD_VERSION),
            ChangeOutcome::Outdated if now < self.deadline => {
                self.target = None;
                Action::Wait(now.plus(RETRY_DELAY))
            }
            ChangeOutcome::Outdated | ChangeOutcome::Busy => {
                Action::Reject(code::RECONFIG_IN_PROGRESS)
            }
            ChangeOutcome::NotStarted | ChangeOutcome::LearnerNotReady => {
                Action::Reject(code::NEW_CONFIG_NO_QUORUM)
            }
            _ => Action::Reject(code::BAD_ARGUMENTS),
        }
    }

    /// Applies the request to the current `servers`. Returns the new servers, sorted by id, or the
    /// error code that ZooKeeper would return.
    fn target_servers(&self, mut servers: Vec<ServerSpec>) -> Result<Vec<ServerSpec>, i32> {
        let bad_arguments = code::BAD_ARGUMENTS;
        // Limit the length of the client's server lists, because the checks below take quadratic
        // time. There are only 255 valid server ids.
        let is_too_long =
            |list: &String| list.len() > 32 << 10 || list.split([',', '\n']).count() > 256;
        if [&self.joining, &self.leaving, &self.members].into_iter().flatten().any(is_too_long) {
            return Err(bad_arguments);
        }

        let split_list = |text: &Option<String>| -> Vec<String> {
            let text = text.as_deref().unwrap_or_default();
            let parts = text.split([',', '\n']).map(str::trim).filter(|part| !part.is_empty());
            parts.map(str::to_owned).collect()
        };
        let is_full_list = self.members.is_some();
        let additions = split_list(if is_full_list { &self.members } else { &self.joining });

        if is_full_list {
            servers.clear();
        } else {
            for id in split_list(&self.leaving) {
                let id: i64 = id.parse().map_err(|_| code::MARSHALLING_ERROR)?;
                servers.retain(|server| i64::from(server.id.0) != id);
            }
        }

        for text in additions {
            let (key, value) = text.split_once('=').ok_or(bad_arguments)?;
            if is_full_list && key.trim() == "version" {
                continue;
            }
            let server = ServerSpec::parse(key, value).map_err(|_| bad_arguments)?;
            if server.client.is_none() && !is_full_list {
                return Err(bad_arguments);
            }
            servers.retain(|other| other.id != server.id);
            if servers.iter().any(|other| other.address() == server.address()) {
                return Err(bad_arguments);
            }
            servers.push(server);
        }

        servers.sort_unstable_by_key(|server| server.id);
        let voter_count = servers.iter().filter(|server| server.is_voter).count();
        if is_full_list && voter_count == 0 && !servers.is_empty() {
            // ZooKeeper returns this code for a membership without voters.
            return Err(code::MARSHALLING_ERROR);
        }
        if voter_count < VOTERS_MIN || servers.len() > MEMBERS_MAX {
            Err(bad_arguments)
        } else {
            Ok(servers)
        }
    }
}

fn member_info(server: &ServerSpec) -> MemberInfo {
    MemberInfo { node: server.id, is_voter: server.is_voter, address: server.address() }
}

/// The servers in `/zookeeper/config`, and its version.
fn parse_config(data: &[u8]) -> Option<(Vec<ServerSpec>, i64)> {
    let (servers, version) = std::str::from_utf8(data).ok()?.rsplit_once("version=")?;
    let parse_server =
        |line: &str| ServerSpec::parse(line.split_once('=')?.0, line.split_once('=')?.1).ok();
    let servers = servers.lines().map(parse_server).collect::<Option<_>>()?;
    Some((servers, i64::from_str_radix(version.trim(), 16).ok()?))
}

impl Session {
    /// Issues a linearizable read of the membership.
    pub(super) fn read_config(&self, cx: &mut Cx<'_>) {
        let query = Query {
            session: self.id,
            ids: self.ids.bytes(),
            opcode: internal_op::CONFIG,
            record: &[],
        };
        cx.read(Tree::ID, Consistency::Linearizable, 0, |out| query.write(out));
    }

    /// Continues a membership change with the result of a configuration read or with the outcome of
    /// the change.
    pub(super) fn continue_reconfig(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        response: ReadResult<'_>,
    ) {
        let change = self.reconfig().expect("a membership change is at the front of the queue");
        let action = match response {
            ReadResult::Reply(reply) if reply.get(8..12) == Some(&[0; 4]) => {
                change.on_config(cx.now, &reply[12..])
            }
            ReadResult::MemberChange(outcome) => change.on_change_outcome(cx.now, outcome),
            _ => Action::Disconnect,
        };

        let error = match action {
            Action::ReadConfig => return self.read_config(cx),
            Action::Propose(change) => return cx.change_members(change, 0),
            Action::Wait(deadline) => return door.pending_reconfigs.push((cx.conn, deadline)),
            Action::Disconnect => return cx.close("the outcome of a membership change is unknown"),
            Action::Reply => None,
            Action::Reject(error_code) => Some(error_code),
        };

        let xid = self.complete_front(door, cx.now).xid;
        match (error, response) {
            (None, ReadResult::Reply(reply)) => {
                door.observe_reply(reply);
                log_success(self, "reconfig", b"", "the membership was changed");
                // Omit byte 12, in which the realm has told the door whether the client may change
                // the membership.
                wire::write_reply(self.out(cx), xid, &[&reply[..12], &reply[13..]].concat());
            }
            (error, _) => {
                if error == Some(code::NO_AUTH) {
                    door.log_denial(self, cx.now, "reconfig", config::PATH, "denied by the ACL");
                }
                wire::write_response(
                    self.out(cx),
                    xid,
                    door.zxid as i64,
                    error.unwrap_or(code::SYSTEM_ERROR),
                    &[],
                );
            }
        }
        self.process_queue(door, cx);
    }
}

impl Zk {
    /// Reads the membership again for each waiting connection whose deadline satisfies `is_due`.
    pub(super) fn poll_reconfigs(
        &mut self,
        sessions: &mut impl SessionAccess<Session>,
        is_due: impl Fn(Nanos) -> bool,
    ) {
        for (conn, _) in self.pending_reconfigs.extract_if(.., |(_, deadline)| is_due(*deadline)) {
            sessions.with_session(conn, |session, cx| session.read_config(cx));
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::NodeId;

    use super::*;
    use crate::realm::jute::Write as _;

    const THREE_SERVERS: &str =
        "server.1=a:1:1:participant;a:9\nserver.2=b:1:1:participant\nserver.3=c:1:1:participant\n";

    fn request(parts: [Option<&str>; 3], version: i64) -> Reconfig {
        let mut record = Vec::new();
        parts.iter().for_each(|part| record.put_nullable(part.map(str::as_bytes)));
        record.put_i64(version);
        Reconfig::new(&record, Nanos(0), 30_000)
    }

    fn config_reply(is_allowed: bool, text: &str) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_bool(is_allowed);
        out.put_bytes(text.as_bytes());
        out
    }

    fn member_info(node: u8, is_voter: bool, address: &str) -> MemberInfo {
        MemberInfo { node: NodeId(node), is_voter, address: address.into() }
    }

    #[test]
    fn invalid_changes_are_rejected_as_in_zookeeper() {
        let current_config = config_reply(true, &format!("{THREE_SERVERS}version=1f"));
        let joining = |text| [Some(text), None, None];
        for (parts, version, code) in [
            (joining("server.4=d:1:2;3"), 0x1e, code::BAD_VERSION),
            (joining("server.4=d:1:2"), -1, code::BAD_ARGUMENTS),
            (joining("server.4=c:1:2;3"), -1, code::BAD_ARGUMENTS),
            (joining("nonsense"), -1, code::BAD_ARGUMENTS),
            ([None, Some("x"), None], -1, code::MARSHALLING_ERROR),
            ([None, Some("2,3"), None], -1, code::BAD_ARGUMENTS),
            ([None, None, Some("")], -1, code::BAD_ARGUMENTS),
            ([None, None, Some("server.1=a:1:2:observer;3")], -1, code::MARSHALLING_ERROR),
            ([None, None, Some("server.1=a:1:2;3,weight.1=2")], -1, code::BAD_ARGUMENTS),
        ] {
            let action = request(parts, version).on_config(Nanos(0), &current_config);
            assert_eq!(action, Action::Reject(code), "{parts:?}");
        }
        let mut change = request(joining("server.4=d:1:2;3"), 0x1f);
        assert_eq!(
            change.on_config(Nanos(0), &config_reply(true, "")),
            Action::Reject(code::UNIMPLEMENTED)
        );
        let denied_config = config_reply(false, &format!("{THREE_SERVERS}version=1f"));
        assert_eq!(change.on_config(Nanos(0), &denied_config), Action::Reject(code::NO_AUTH));
    }

    #[test]
    fn a_change_completes_when_the_configuration_shows_it() {
        let current_config = config_reply(true, &format!("{THREE_SERVERS}version=1f"));
        let mut change =
            request([Some("server.4=d:1:2:observer;3, 2=e:1:2;3"), Some("3"), None], -1);
        let Action::Propose(MemberChange::Reconfigure { from, to }) =
            change.on_config(Nanos(0), &current_config)
        else {
            panic!("no request is sent to the leader")
        };
        assert_eq!(
            from,
            [member_info(1, true, "a:1"), member_info(2, true, "b:1"), member_info(3, true, "c:1")]
        );
        assert_eq!(
            to,
            [
                member_info(1, true, "a:1"),
                member_info(2, true, "e:1"),
                member_info(4, false, "d:1")
            ]
        );
        assert_eq!(change.on_change_outcome(Nanos(0), ChangeOutcome::Done), Action::ReadConfig);
        assert_eq!(change.on_config(Nanos(0), &current_config), Action::Wait(TIMEOUT));
        assert_eq!(
            change.on_config(TIMEOUT, &current_config),
            Action::Reject(code::NEW_CONFIG_NO_QUORUM)
        );
        let final_config = "server.1=a:1:1:participant;a:9\nserver.2=e:1:1:participant\n\
            server.4=d:1:1:observer\nversion=20";
        assert_eq!(change.on_config(Nanos(0), &config_reply(true, final_config)), Action::Reply);
    }

    #[test]
    fn a_concurrent_change_causes_a_version_error_or_a_retry() {
        let current_config = config_reply(true, &format!("{THREE_SERVERS}version=1f"));
        let propose = |version| {
            let mut change = request([None, Some("3"), None], version);
            assert!(matches!(change.on_config(Nanos(0), &current_config), Action::Propose(_)));
            change
        };
        assert_eq!(
            propose(0x1f).on_change_outcome(Nanos(0), ChangeOutcome::Outdated),
            Action::Reject(code::BAD_VERSION)
        );
        let mut change = propose(-1);
        assert_eq!(
            change.on_change_outcome(Nanos(0), ChangeOutcome::Outdated),
            Action::Wait(RETRY_DELAY)
        );
        assert!(matches!(change.on_config(RETRY_DELAY, &current_config), Action::Propose(_)));
        assert_eq!(
            change.on_change_outcome(TIMEOUT, ChangeOutcome::Outdated),
            Action::Reject(code::RECONFIG_IN_PROGRESS)
        );
    }

    #[test]
    fn a_very_long_list_is_rejected() {
        let is_accepted = |repeat_count| {
            let list = "1=a:1:2;3,2=b:1:2;3,".repeat(repeat_count);
            request([Some(&list), None, None], -1).target_servers(Vec::new()).is_ok()
        };
        assert_eq!([100, 200].map(is_accepted), [true, false]);
    }
}
