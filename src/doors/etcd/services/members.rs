//! Membership changes and leadership transfer.

use quorate_base::{self as base, MemberChange, Nanos, NodeId, Verdict};
use quorate_door::{Cx, Standing};
use quorate_realms::Member;
use quorate_realms::core::Announced;
use quorate_wire::protobuf::{fields, number_in, put_message};

use crate::codec::calls::Method;
use crate::codec::cluster::{put_member, put_members};
use crate::codec::grpc::{self, Refusal};
use crate::codec::records::{Header, member_id};
use crate::state::call::{PendingChange, Phase};
use crate::state::lane::Etcd;
use crate::state::session::Session;

/// How long a link must be up before the strict check counts it. etcd calls this its health interval.
const STEADY: Nanos = Nanos(5_000_000_000);

/// Validates the peer URLs in field `number` and returns the address of the first.
fn address_in(message: &[u8], number: u64) -> Result<String, Refusal> {
    let urls = fields(message).filter(|(at, _)| *at == number).map(|(_, url)| url.bytes());
    let mut addresses = urls.map(|url| {
        let url = std::str::from_utf8(url).ok()?;
        let host = url.strip_prefix("http://").or(url.strip_prefix("https://"))?;
        base::Member::can_be_at(host).then(|| host.to_owned())
    });
    let first = addresses.next().flatten().ok_or(grpc::BAD_URLS)?;
    if addresses.any(|address| address.is_none()) {
        return Err(grpc::BAD_URLS);
    }
    Ok(first)
}

/// Runs the checks that need no replicated state.
pub fn check(method: Method, message: &[u8]) -> Result<(), Refusal> {
    if method == Method::MemberAdd { address_in(message, 1).map(|_| ()) } else { Ok(()) }
}

/// Picks an unused node id. Avoids the ids of removed members if possible, because their disks might come back.
fn free_id(standing: &Standing, announced: &[u8]) -> Option<NodeId> {
    let is_member = |node: &NodeId| standing.members.iter().any(|member| member.node == *node);
    let is_known = |node: &NodeId| Announced::all(announced).any(|announcement| announcement.node == *node);
    let free = || (1..=u8::MAX).map(NodeId).filter(|node| !is_member(node));
    free().find(|node| !is_known(node)).or_else(|| free().next())
}

fn change_of(
    standing: &Standing,
    method: Method,
    message: &[u8],
    announced: &[u8],
) -> Result<MemberChange, Refusal> {
    if method == Method::MemberAdd {
        let node = free_id(standing, announced).ok_or(grpc::NOT_STARTED)?;
        return Ok(MemberChange::Add {
            node,
            address: address_in(message, 1)?,
            votes: number_in(message, 2) == 0,
        });
    }
    if method == Method::MoveLeader && standing.leader != Some(standing.me) {
        return Err(grpc::NOT_LEADER);
    }
    let (cluster, id) = (Header::of(standing).cluster, number_in(message, 1));
    let member = standing.members.iter().find(|member| member_id(cluster, member.node.0) == id);
    let Some(&Member { node, .. }) = member else {
        return Err(if method == Method::MoveLeader { grpc::BAD_TRANSFEREE } else { grpc::NO_MEMBER });
    };
    Ok(match method {
        Method::MemberRemove => MemberChange::Remove { node },
        Method::MemberPromote => MemberChange::Promote { node },
        Method::MemberUpdate => MemberChange::Move { node, address: address_in(message, 2)? },
        _ => MemberChange::Lead { node },
    })
}

/// Applies a committed change to `members`, which may or may not reflect it already.
fn apply(members: &mut Vec<Member>, change: &MemberChange) {
    let Some(node) = change.node() else { return };
    let known = members.iter_mut().find(|member| member.node == node);
    match (change, known) {
        (MemberChange::Add { address, votes, .. }, None) => {
            members.push(Member { node, votes: *votes, address: address.clone() });
        }
        (MemberChange::Promote { .. }, Some(member)) => member.votes = true,
        (MemberChange::Move { address, .. }, Some(member)) => member.address.clone_from(address),
        (MemberChange::Remove { .. }, _) => members.retain(|member| member.node != node),
        _ => {}
    }
}

/// etcd's strict check: would the voters that `up_for` reports as steadily linked still form a majority after the change?
fn keeps_majority(
    standing: &Standing,
    change: &MemberChange,
    up_for: impl Fn(NodeId) -> Option<Nanos>,
) -> bool {
    let voters = || standing.members.iter().filter(|member| member.votes).map(|member| member.node);
    let is_steady = |node: &NodeId| *node == standing.me || up_for(*node).is_some_and(|span| span >= STEADY);
    let (all, steady) = (voters().count(), voters().filter(is_steady).count());
    match change {
        MemberChange::Add { .. } => all == 1 || 2 * steady > all + 1,
        MemberChange::Remove { node } if voters().any(|voter| voter == *node) => {
            let is_down = *node != standing.me && up_for(*node).is_none();
            // The leader refuses the removal of the last member, with a better message.
            is_down || all == 1 || 2 * steady.saturating_sub(1) > all - 1
        }
        _ => true,
    }
}

impl Session {
    /// Sends the change to the leader. The caller has passed the permission check.
    pub(crate) fn propose_change(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        announced: &[u8],
    ) -> Result<(), Refusal> {
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        let message = std::mem::take(&mut call.message);
        let change = change_of(cx.standing(), call.method, &message, announced)?;
        if let Some(counted) = door.config.counted.get().filter(|_| door.config.is_reconfig_strict) {
            let up_for = |node: NodeId| {
                let link = &counted.traffic[usize::from(node.0)];
                (link.is_up.read() == 1).then(|| cx.now.since(Nanos(link.up_since.read())))
            };
            if !keeps_majority(cx.standing(), &change, up_for) {
                return Err(grpc::UNHEALTHY);
            }
        }
        cx.change_members(change.clone(), u64::from(stream));
        call.phase = Phase::Changing(Box::new(PendingChange { change, announced: announced.to_vec() }));
        Ok(())
    }

    pub(crate) fn on_changed(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        verdict: Verdict,
    ) -> Result<(), Refusal> {
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        let Phase::Changing(changing) = std::mem::replace(&mut call.phase, Phase::Pending) else {
            return Ok(());
        };
        match verdict {
            Verdict::Done => {}
            Verdict::Unknown if matches!(changing.change, MemberChange::Lead { .. }) => {
                return Err(grpc::STILL_LEADS);
            }
            Verdict::Unknown => return Err(grpc::TIMED_OUT),
            Verdict::NoMember => return Err(grpc::NO_MEMBER),
            Verdict::Exists => return Err(grpc::MEMBER_EXISTS),
            Verdict::AddressTaken => return Err(grpc::URL_EXISTS),
            Verdict::NotALearner => return Err(grpc::NOT_A_LEARNER),
            Verdict::Lags => return Err(grpc::LEARNER_LAGS),
            Verdict::TooManyLearners => return Err(grpc::TOO_MANY_LEARNERS),
            Verdict::NotStarted | Verdict::Outdated | Verdict::Busy | Verdict::TooMuch => {
                return Err(grpc::NOT_STARTED);
            }
            Verdict::CannotLead => return Err(grpc::BAD_TRANSFEREE),
        }
        let PendingChange { change, announced } = *changing;
        let mut standing = cx.standing().clone();
        apply(&mut standing.members, &change);
        let (header, scheme) = (Header::of(&standing), door.config.peer_scheme());
        self.respond(cx, stream, |out| {
            header.put(out, 0);
            match change {
                MemberChange::Lead { .. } => {}
                MemberChange::Add { node, .. } => {
                    let new = standing.members.iter().find(|member| member.node == node);
                    new.into_iter().for_each(|new| {
                        put_message(out, 2, |out| put_member(out, header.cluster, new, scheme, &announced))
                    });
                    put_members(out, 3, &standing, scheme, &announced);
                }
                _ => put_members(out, 2, &standing, scheme, &announced),
            }
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_wire::protobuf::put_bytes;

    use super::*;

    #[test]
    fn peer_urls_are_read_as_etcd_reads_them() {
        let ask = |urls: &[&str]| {
            let mut message = Vec::new();
            urls.iter().for_each(|url| put_bytes(&mut message, 1, url.as_bytes()));
            address_in(&message, 1).map_err(|refused| refused.text.into_owned())
        };
        assert_eq!(ask(&["http://10.0.0.7:2380"]), Ok("10.0.0.7:2380".to_owned()));
        assert_eq!(ask(&["https://[::1]:2380"]), Ok("[::1]:2380".to_owned()));
        for bad in [&[][..], &["10.0.0.7:2380"], &["http://10.0.0.7"], &["http://10.0.0.7:2380/path"]] {
            assert_eq!(ask(bad), Err("etcdserver: given member URLs are invalid".to_owned()), "{bad:?}");
        }
        assert_eq!(ask(&["http://host:2380"]), Ok("host:2380".to_owned()));
    }

    #[test]
    fn the_strict_check_counts_only_steady_links() {
        let member = |node| Member { node: NodeId(node), votes: node < 4, address: String::new() };
        let standing =
            Standing { me: NodeId(1), members: (1..=4).map(member).collect(), ..Standing::default() };
        let add = MemberChange::Add { node: NodeId(5), address: String::new(), votes: false };
        let remove = |node| MemberChange::Remove { node: NodeId(node) };
        let changes = [add, remove(1), remove(2), remove(3), remove(4)];
        // The link to member 2 is steady, and the link to the learner is down.
        for (third, allowed) in [
            (Some(STEADY), [true; 5]),
            (Some(Nanos(1)), [false, false, false, false, true]),
            (None, [false, false, false, true, true]),
        ] {
            let up_for = |node: NodeId| [Some(STEADY), third, None][usize::from(node.0) - 2];
            assert_eq!(changes.each_ref().map(|change| keeps_majority(&standing, change, up_for)), allowed);
        }
    }

    #[test]
    fn a_new_member_never_reuses_a_node_id() {
        let member = |node| Member { node: NodeId(node), votes: true, address: String::new() };
        let standing = Standing { members: vec![member(1), member(2)], ..Standing::default() };
        let mut announced = Vec::new();
        assert_eq!(free_id(&standing, &announced), Some(NodeId(3)));
        Announced { node: NodeId(3), text: b"x" }.write(&mut announced);
        assert_eq!(
            free_id(&standing, &announced),
            Some(NodeId(4)),
            "3 was removed, and its disk may come back"
        );
    }
}
