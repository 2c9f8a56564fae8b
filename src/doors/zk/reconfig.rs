//! ZooKeeper's `reconfig` request, which adds, removes or changes members.
//!
//! The door reads the current members and the client's permission from the state, and sends the change to the leader. It responds
//! with `/zookeeper/config` once that znode shows the change. The connection's other requests wait meanwhile.

use quorate_base::{MEMBERS_MAX, MemberChange, Nanos, Seat, Verdict};
use quorate_door::{Answer, Crowd, Cx, Level};
use quorate_realms::tree::config;
use quorate_realms::tree::jute::Reader;
use quorate_realms::tree::ops::code;
use quorate_realms::tree::read::{Query, own};
use quorate_realms::tree::servers::Server;
use quorate_state::RealmId;

use super::refusals::tell;
use super::session::Session;
use super::{Zk, wire};

/// The time limit for a change. It is short because pings queue behind the request, and a client leaves a silent server after two
/// thirds of its session timeout.
const PATIENCE: Nanos = Nanos(5_000_000_000);

/// The delay before a retry when this node's view of the members differs from the leader's.
const PAUSE: Nanos = Nanos(20_000_000);

/// ZooKeeper requires at least two voters by default.
const VOTERS_MIN: usize = 2;

/// A requested membership change and its progress.
#[derive(Debug)]
pub struct Reconfig {
    joining: Option<String>,
    leaving: Option<String>,
    /// The complete new membership. Overrides `joining` and `leaving`.
    members: Option<String>,
    /// The expected version of the current configuration, or -1 for any.
    version: i64,
    until: Nanos,
    /// The target membership, or `None` until the change is sent to the leader.
    to: Option<Vec<Seat>>,
}

/// The next step of a change.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    Look,
    Ask(MemberChange),
    /// Wait until `/zookeeper/config` changes, or until this time.
    Wait(Nanos),
    /// Respond with the configuration that was just read.
    Reply,
    Refuse(i32),
    HangUp,
}

impl Reconfig {
    /// `record` must already be validated.
    pub fn new(record: &[u8], now: Nanos, timeout_ms: i32) -> Reconfig {
        let mut reader = Reader::new(record);
        let mut text =
            || reader.bytes().ok().flatten().map(|text| String::from_utf8_lossy(text).into_owned());
        let (joining, leaving, members) = (text(), text(), text());
        let patience = PATIENCE.min(Nanos::from_millis(timeout_ms.max(0) as u64 / 3));
        let version = reader.i64().unwrap_or(-1);
        Reconfig { joining, leaving, members, version, until: now.plus(patience), to: None }
    }

    /// Handles `shown`, the answer to an `own::CONFIG` query.
    fn on_shown(&mut self, now: Nanos, shown: &[u8]) -> Next {
        let mut reader = Reader::new(shown);
        let (Ok(may), Ok(data)) = (reader.bool(), reader.bytes()) else { return Next::HangUp };
        // A standalone server has an empty configuration.
        let Some((servers, version)) = data.and_then(read) else { return Next::Refuse(code::UNIMPLEMENTED) };
        let from: Vec<Seat> = servers.iter().map(seat).collect();
        if let Some(to) = &self.to {
            return match from == *to {
                true => Next::Reply,
                false if now < self.until => Next::Wait(self.until),
                false => Next::Refuse(code::NEW_CONFIG_NO_QUORUM),
            };
        }
        if self.version != -1 && self.version != version {
            return Next::Refuse(code::BAD_VERSION);
        }
        match self.wanted(servers) {
            Err(refusal) => Next::Refuse(refusal),
            Ok(_) if !may => Next::Refuse(code::NO_AUTH),
            Ok(wanted) => {
                let to: Vec<Seat> = wanted.iter().map(seat).collect();
                self.to = Some(to.clone());
                Next::Ask(MemberChange::Become { from, to })
            }
        }
    }

    fn on_verdict(&mut self, now: Nanos, verdict: Verdict) -> Next {
        match verdict {
            Verdict::Done => Next::Look,
            Verdict::Unknown => Next::HangUp,
            Verdict::Outdated if self.version != -1 => Next::Refuse(code::BAD_VERSION),
            Verdict::Outdated if now < self.until => {
                self.to = None;
                Next::Wait(now.plus(PAUSE))
            }
            Verdict::Outdated | Verdict::Busy => Next::Refuse(code::RECONFIG_IN_PROGRESS),
            Verdict::NotStarted | Verdict::Lags => Next::Refuse(code::NEW_CONFIG_NO_QUORUM),
            _ => Next::Refuse(code::BAD_ARGUMENTS),
        }
    }

    /// Computes the new servers, sorted by id, or the error code that ZooKeeper would return.
    fn wanted(&self, mut all: Vec<Server>) -> Result<Vec<Server>, i32> {
        let bad = code::BAD_ARGUMENTS;
        // Each entry is compared with all others, and there are only 255 ids.
        if [&self.joining, &self.leaving, &self.members]
            .into_iter()
            .flatten()
            .any(|list| list.len() > 32 << 10 || list.split([',', '\n']).count() > 256)
        {
            return Err(bad);
        }
        let parts = |text: &Option<String>| -> Vec<String> {
            let text = text.as_deref().unwrap_or_default();
            let parts = text.split([',', '\n']).map(str::trim).filter(|part| !part.is_empty());
            parts.map(str::to_owned).collect()
        };
        let (come, lists_all) = match &self.members {
            Some(_) => (parts(&self.members), true),
            None => (parts(&self.joining), false),
        };
        if lists_all {
            all.clear();
        } else {
            for id in parts(&self.leaving) {
                let id: i64 = id.parse().map_err(|_| code::MARSHALLING_ERROR)?;
                all.retain(|server| i64::from(server.id.0) != id);
            }
        }
        for text in come {
            let (key, value) = text.split_once('=').ok_or(bad)?;
            if lists_all && key.trim() == "version" {
                continue;
            }
            let server = Server::read(key, value).map_err(|_| bad)?;
            if server.client.is_none() && !lists_all {
                return Err(bad);
            }
            all.retain(|other| other.id != server.id);
            if all.iter().any(|other| other.address() == server.address()) {
                return Err(bad);
            }
            all.push(server);
        }
        all.sort_by_key(|server| server.id);
        let voters = all.iter().filter(|server| server.votes).count();
        if lists_all && voters == 0 && !all.is_empty() {
            return Err(code::MARSHALLING_ERROR); // ZooKeeper fails with this code.
        }
        if voters < VOTERS_MIN || all.len() > MEMBERS_MAX { Err(bad) } else { Ok(all) }
    }
}

fn seat(server: &Server) -> Seat {
    Seat { node: server.id, votes: server.votes, address: server.address() }
}

/// The servers in `/zookeeper/config`, and its version.
fn read(data: &[u8]) -> Option<(Vec<Server>, i64)> {
    let (servers, version) = std::str::from_utf8(data).ok()?.rsplit_once("version=")?;
    let server = |line: &str| Server::read(line.split_once('=')?.0, line.split_once('=')?.1).ok();
    let servers = servers.lines().map(server).collect::<Option<_>>()?;
    Some((servers, i64::from_str_radix(version.trim(), 16).ok()?))
}

impl Session {
    /// Issues a linearizable read of the membership.
    pub(super) fn look_at_members(&self, cx: &mut Cx<'_>) {
        let query = Query { session: self.id, ids: self.ids.bytes(), code: own::CONFIG, record: &[] };
        cx.read(RealmId::Tree, Level::Linearizable, 0, |out| query.write(out));
    }

    /// Continues a membership change with an answer from the state or the leader.
    pub(super) fn go_on_with_members(&mut self, door: &mut Zk, cx: &mut Cx<'_>, answer: Answer<'_>) {
        let change = self.reconfig().expect("a change of members is what comes first");
        let next = match answer {
            Answer::Found(reply) if reply.get(8..12) == Some(&[0; 4]) => {
                change.on_shown(cx.now, &reply[12..])
            }
            Answer::Changed(verdict) => change.on_verdict(cx.now, verdict),
            _ => Next::HangUp,
        };
        let refused = match next {
            Next::Look => return self.look_at_members(cx),
            Next::Ask(change) => return cx.change_members(change, 0),
            Next::Wait(until) => return door.changing.push((cx.conn, until)),
            Next::HangUp => return cx.hang_up("the outcome of a membership change is unknown"),
            Next::Reply => None,
            Next::Refuse(refusal) => Some(refusal),
        };
        let xid = self.end_reconfig(door, cx.now);
        match (refused, answer) {
            (None, Answer::Found(reply)) => {
                door.saw(reply);
                tell(self, "reconfig", b"", |act| act.log("done", "the membership was changed"));
                // Omit the byte that holds the client's permission.
                wire::write_reply(self.out(cx), xid, &[&reply[..12], &reply[13..]].concat());
            }
            (refused, _) => {
                if refused == Some(code::NO_AUTH) {
                    door.refuse(self, cx.now, "reconfig", config::PATH, "denied by the ACL");
                }
                let zxid = door.zxid as i64;
                wire::framed(self.out(cx), |out| {
                    wire::write_head(out, xid, zxid, refused.unwrap_or(code::SYSTEM_ERROR))
                });
            }
        }
        self.pump(door, cx);
    }
}

impl Zk {
    /// Reads the membership again for each waiting connection whose deadline satisfies `is_due`.
    pub(super) fn look_again(&mut self, crowd: &mut impl Crowd<Session>, is_due: impl Fn(Nanos) -> bool) {
        let all = std::mem::take(&mut self.changing).into_iter();
        let (due, rest): (Vec<_>, Vec<_>) = all.partition(|(_, until)| is_due(*until));
        self.changing = rest;
        for (conn, _) in due {
            crowd.visit(conn, |session, cx| session.look_at_members(cx));
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::NodeId;
    use quorate_realms::tree::jute::Write as _;

    use super::*;

    const THREE: &str =
        "server.1=a:1:1:participant;a:9\nserver.2=b:1:1:participant\nserver.3=c:1:1:participant\n";

    fn asked(parts: [Option<&str>; 3], version: i64) -> Reconfig {
        let mut record = Vec::new();
        parts.iter().for_each(|part| record.put_nullable(part.map(str::as_bytes)));
        record.put_i64(version);
        Reconfig::new(&record, Nanos(0), 30_000)
    }

    fn shown(may: bool, text: &str) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_bool(may);
        out.put_bytes(text.as_bytes());
        out
    }

    fn seat(node: u8, votes: bool, address: &str) -> Seat {
        Seat { node: NodeId(node), votes, address: address.into() }
    }

    #[test]
    fn invalid_changes_are_refused_as_in_zookeeper() {
        let now = shown(true, &format!("{THREE}version=1f"));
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
            let next = asked(parts, version).on_shown(Nanos(0), &now);
            assert_eq!(next, Next::Refuse(code), "{parts:?}");
        }
        let mut change = asked(joining("server.4=d:1:2;3"), 0x1f);
        assert_eq!(change.on_shown(Nanos(0), &shown(true, "")), Next::Refuse(code::UNIMPLEMENTED));
        let barred = shown(false, &format!("{THREE}version=1f"));
        assert_eq!(change.on_shown(Nanos(0), &barred), Next::Refuse(code::NO_AUTH));
    }

    #[test]
    fn a_change_completes_when_the_configuration_shows_it() {
        let now = shown(true, &format!("{THREE}version=1f"));
        let mut change = asked([Some("server.4=d:1:2:observer;3, 2=e:1:2;3"), Some("3"), None], -1);
        let Next::Ask(MemberChange::Become { from, to }) = change.on_shown(Nanos(0), &now) else {
            panic!("the leader is not asked")
        };
        assert_eq!(from, [seat(1, true, "a:1"), seat(2, true, "b:1"), seat(3, true, "c:1")]);
        assert_eq!(to, [seat(1, true, "a:1"), seat(2, true, "e:1"), seat(4, false, "d:1")]);
        assert_eq!(change.on_verdict(Nanos(0), Verdict::Done), Next::Look);
        assert_eq!(change.on_shown(Nanos(0), &now), Next::Wait(PATIENCE));
        assert_eq!(change.on_shown(PATIENCE, &now), Next::Refuse(code::NEW_CONFIG_NO_QUORUM));
        let done =
            "server.1=a:1:1:participant;a:9\nserver.2=e:1:1:participant\nserver.4=d:1:1:observer\nversion=20";
        assert_eq!(change.on_shown(Nanos(0), &shown(true, done)), Next::Reply);
    }

    #[test]
    fn a_concurrent_change_causes_a_version_error_or_a_retry() {
        let now = shown(true, &format!("{THREE}version=1f"));
        let of = |version| {
            let mut change = asked([None, Some("3"), None], version);
            assert!(matches!(change.on_shown(Nanos(0), &now), Next::Ask(_)));
            change
        };
        assert_eq!(of(0x1f).on_verdict(Nanos(0), Verdict::Outdated), Next::Refuse(code::BAD_VERSION));
        let mut change = of(-1);
        assert_eq!(change.on_verdict(Nanos(0), Verdict::Outdated), Next::Wait(PAUSE));
        assert!(matches!(change.on_shown(PAUSE, &now), Next::Ask(_)));
        assert_eq!(change.on_verdict(PATIENCE, Verdict::Outdated), Next::Refuse(code::RECONFIG_IN_PROGRESS));
    }

    #[test]
    fn a_very_long_list_is_rejected() {
        let is_accepted = |times| {
            let list = "1=a:1:2;3,2=b:1:2;3,".repeat(times);
            asked([Some(&list), None, None], -1).wanted(Vec::new()).is_ok()
        };
        assert_eq!([100, 200].map(is_accepted), [true, false]);
    }
}
