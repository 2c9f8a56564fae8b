//! Membership changes and leadership transfer.

use quorate_api::core::Announcement;
use quorate_api::door::{ClusterView, Cx};
use quorate_api::{Member, Meter};
use quorate_base::{self as base, ChangeOutcome, MemberChange, Nanos, NodeId};
use quorate_codecs::etcd::{
    EmptyResponse, MemberAddRequest, MemberAddResponse, MemberId, MemberListResponse,
    MemberUpdateRequest, MoveLeaderRequest,
};

use crate::door::codec::cluster;
use crate::door::codec::grpc::{self, RpcResult, decode};
use crate::door::codec::methods::Method;
use crate::door::codec::records::{Header, member_id};
use crate::door::state::call::{PendingChange, Phase};
use crate::door::state::edge::Etcd;
use crate::door::state::session::Session;

/// How long a peer link must be up before the strict reconfiguration check counts the peer as
/// healthy.
const HEALTH_INTERVAL: Nanos = Nanos(5_000_000_000);

/// Validates peer URLs and returns the address in the first URL.
fn parse_peer_address(urls: &[String]) -> RpcResult<String> {
    let mut addresses = urls.iter().map(|url| {
        let host = url.strip_prefix("http://").or(url.strip_prefix("https://"))?;
        base::Member::is_valid_address(host).then(|| host.to_owned())
    });
    let first_address = addresses.next().flatten().ok_or(grpc::BAD_URLS)?;
    if addresses.any(|address| address.is_none()) {
        return Err(grpc::BAD_URLS);
    }
    Ok(first_address)
}

/// Runs those checks of a membership request that need no replicated state.
pub fn validate(method: Method, message: &[u8], meter: &Meter) -> RpcResult {
    if method == Method::MemberAdd {
        parse_peer_address(&decode::<MemberAddRequest>(message, meter)?.peer_urls)?;
    }
    Ok(())
}

/// Picks an unused node id. Avoids the ids of removed members if possible, because such a member
/// might restart with its old disk.
fn unused_node_id(cluster_view: &ClusterView, announcements: &[u8]) -> Option<NodeId> {
    let is_member = |node: &NodeId| cluster_view.members.iter().any(|member| member.node == *node);
    let is_known = |node: &NodeId| {
        Announcement::decode_all(announcements).any(|announcement| announcement.node == *node)
    };
    let free_ids = || (1..=u8::MAX).map(NodeId).filter(|node| !is_member(node));
    free_ids().find(|node| !is_known(node)).or_else(|| free_ids().next())
}

fn parse_change(
    cluster_view: &ClusterView,
    method: Method,
    message: &[u8],
    announcements: &[u8],
    meter: &Meter,
) -> RpcResult<MemberChange> {
    if method == Method::MemberAdd {
        let node = unused_node_id(cluster_view, announcements).ok_or(grpc::NOT_STARTED)?;
        let MemberAddRequest { peer_urls, is_learner } = decode(message, meter)?;
        return Ok(MemberChange::Add {
            node,
            address: parse_peer_address(&peer_urls)?,
            is_voter: !is_learner,
        });
    }

    if method == Method::MoveLeader && cluster_view.leader != Some(cluster_view.node_id) {
        return Err(grpc::NOT_LEADER);
    }
    let id = match method {
        Method::MoveLeader => decode::<MoveLeaderRequest>(message, meter)?.target_id,
        Method::MemberUpdate => decode::<MemberUpdateRequest>(message, meter)?.id,
        _ => decode::<MemberId>(message, meter)?.id,
    };

    let cluster = Header::new(cluster_view).cluster;
    let member = cluster_view.members.iter().find(|member| member_id(cluster, member.node.0) == id);
    let Some(&Member { node, .. }) = member else {
        return Err(if method == Method::MoveLeader {
            grpc::BAD_TRANSFEREE
        } else {
            grpc::MEMBER_NOT_FOUND
        });
    };

    Ok(match method {
        Method::MemberRemove => MemberChange::Remove { node },
        Method::MemberPromote => MemberChange::Promote { node },
        Method::MemberUpdate => MemberChange::UpdateAddress {
            node,
            address: parse_peer_address(&decode::<MemberUpdateRequest>(message, meter)?.peer_urls)?,
        },
        _ => MemberChange::TransferLeadership { node },
    })
}

/// Applies a committed change to `members`. Has no effect if `members` already reflects the change.
fn apply_change(members: &mut Vec<Member>, change: &MemberChange) {
    let Some(node) = change.node() else { return };
    let member = members.iter_mut().find(|member| member.node == node);
    match (change, member) {
        (MemberChange::Add { address, is_voter, .. }, None) => {
            members.push(Member { node, is_voter: *is_voter, address: address.clone() });
        }
        (MemberChange::Promote { .. }, Some(member)) => member.is_voter = true,
        (MemberChange::UpdateAddress { address, .. }, Some(member)) => {
            member.address.clone_from(address)
        }
        (MemberChange::Remove { .. }, _) => members.retain(|member| member.node != node),
        _ => {}
    }
}

/// etcd's strict reconfiguration check. Returns true if the healthy voters would still form a
/// majority after the change.
fn keeps_majority(
    cluster_view: &ClusterView,
    change: &MemberChange,
    link_uptime: impl Fn(NodeId) -> Option<Nanos>,
) -> bool {
    let voters =
        || cluster_view.members.iter().filter(|member| member.is_voter).map(|member| member.node);
    let is_healthy = |node: &NodeId| {
        *node == cluster_view.node_id
            || link_uptime(*node).is_some_and(|uptime| uptime >= HEALTH_INTERVAL)
    };
    let voter_count = voters().count();
    let healthy_count = voters().filter(is_healthy).count();
    match change {
        MemberChange::Add { .. } => voter_count == 1 || 2 * healthy_count > voter_count + 1,
        MemberChange::Remove { node } if voters().any(|voter| voter == *node) => {
            let is_down = *node != cluster_view.node_id && link_uptime(*node).is_none();
            // Allow the removal of the last member here, because the leader rejects it with a
            // clearer error.
            is_down || voter_count == 1 || 2 * healthy_count.saturating_sub(1) > voter_count - 1
        }
        _ => true,
    }
}

impl Session {
    /// Sends the requested membership change to the leader. The client has already passed the
    /// permission check.
    pub(crate) fn propose_change(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        announcements: &[u8],
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        let message = std::mem::take(&mut call.message);
        let change =
            parse_change(cx.cluster_view(), call.method, &message, announcements, cx.meter())?;
        if let Some(metrics) =
            door.config.node_metrics.get().filter(|_| door.config.is_reconfig_strict)
        {
            let link_uptime = |node: NodeId| {
                let link = &metrics.traffic[usize::from(node.0)];
                (link.is_up.read() == 1).then(|| cx.now.since(Nanos(link.up_since.read())))
            };
            if !keeps_majority(cx.cluster_view(), &change, link_uptime) {
                return Err(grpc::UNHEALTHY);
            }
        }
        cx.change_members(change.clone(), u64::from(stream));
        call.phase = Phase::MemberChange(Box::new(PendingChange {
            change,
            announcements: announcements.to_vec(),
        }));
        Ok(())
    }

    pub(crate) fn on_member_change_result(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        outcome: ChangeOutcome,
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        let Phase::MemberChange(pending_change) =
            std::mem::replace(&mut call.phase, Phase::Pending)
        else {
            return Ok(());
        };

        match outcome {
            ChangeOutcome::Done => {}
            ChangeOutcome::Unknown
                if matches!(pending_change.change, MemberChange::TransferLeadership { .. }) =>
            {
                return Err(grpc::LEADER_TRANSFER_TIMEOUT);
            }
            ChangeOutcome::Unknown => return Err(grpc::TIMED_OUT),
            ChangeOutcome::MemberNotFound => return Err(grpc::MEMBER_NOT_FOUND),
            ChangeOutcome::MemberExists => return Err(grpc::MEMBER_EXISTS),
            ChangeOutcome::AddressTaken => return Err(grpc::URL_EXISTS),
            ChangeOutcome::NotALearner => return Err(grpc::NOT_A_LEARNER),
            ChangeOutcome::LearnerNotReady => return Err(grpc::LEARNER_NOT_READY),
            ChangeOutcome::TooManyLearners => return Err(grpc::TOO_MANY_LEARNERS),
            ChangeOutcome::NotStarted
            | ChangeOutcome::Outdated
            | ChangeOutcome::Busy
            | ChangeOutcome::TooManySteps => {
                return Err(grpc::NOT_STARTED);
            }
            ChangeOutcome::CannotLead => return Err(grpc::BAD_TRANSFEREE),
        }

        let PendingChange { change, announcements } = *pending_change;
        let mut cluster_view = cx.cluster_view().clone();
        apply_change(&mut cluster_view.members, &change);
        let members = cluster::members(&cluster_view, door.config.peer_scheme(), &announcements);
        let header = Header::new(&cluster_view).to_message(0);

        match change {
            MemberChange::TransferLeadership { .. } => {
                self.respond_with(cx, stream, &EmptyResponse { header })
            }
            MemberChange::Add { node, .. } => {
                let index = cluster_view.members.iter().position(|member| member.node == node);
                let member = index.map(|index| members[index].clone());
                self.respond_with(cx, stream, &MemberAddResponse { header, member, members });
            }
            _ => self.respond_with(cx, stream, &MemberListResponse { header, members }),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_parse_like_etcd() {
        let parse = |urls: &[&str]| {
            let urls: Vec<String> = urls.iter().map(|url| url.to_string()).collect();
            parse_peer_address(&urls).map_err(|rejection| rejection.text.into_owned())
        };
        assert_eq!(parse(&["http://10.0.0.7:2380"]), Ok("10.0.0.7:2380".to_owned()));
        assert_eq!(parse(&["https://[::1]:2380"]), Ok("[::1]:2380".to_owned()));
        for invalid_urls in
            [&[][..], &["10.0.0.7:2380"], &["http://10.0.0.7"], &["http://10.0.0.7:2380/path"]]
        {
            assert_eq!(
                parse(invalid_urls),
                Err("etcdserver: given member URLs are invalid".to_owned())
            );
        }
        assert_eq!(parse(&["http://host:2380"]), Ok("host:2380".to_owned()));
    }

    #[test]
    fn strict_check_counts_only_healthy_links() {
        let new_member =
            |node| Member { node: NodeId(node), is_voter: node < 4, address: String::new() };
        let cluster_view = ClusterView {
            node_id: NodeId(1),
            members: (1..=4).map(new_member).collect(),
            ..ClusterView::default()
        };
        let add = MemberChange::Add { node: NodeId(5), address: String::new(), is_voter: false };
        let remove = |node| MemberChange::Remove { node: NodeId(node) };
        let changes = [add, remove(1), remove(2), remove(3), remove(4)];
        // The link to member 2 is healthy, the link to member 3 varies, and the link to member 4, a
        // learner, is down.
        for (member_3_uptime, expected) in [
            (Some(HEALTH_INTERVAL), [true; 5]),
            (Some(Nanos(1)), [false, false, false, false, true]),
            (None, [false, false, false, true, true]),
        ] {
            let link_uptime = |node: NodeId| {
                [Some(HEALTH_INTERVAL), member_3_uptime, None][usize::from(node.0) - 2]
            };
            assert_eq!(
                changes.each_ref().map(|change| keeps_majority(&cluster_view, change, link_uptime)),
                expected
            );
        }
    }

    #[test]
    fn a_new_member_never_reuses_a_node_id() {
        let new_member =
            |node| Member { node: NodeId(node), is_voter: true, address: String::new() };
        let cluster_view =
            ClusterView { members: vec![new_member(1), new_member(2)], ..ClusterView::default() };
        let mut announcements = Vec::new();
        assert_eq!(unused_node_id(&cluster_view, &announcements), Some(NodeId(3)));
        Announcement { node: NodeId(3), text: b"x" }.write(&mut announcements);
        // Node 3 was removed, but might restart with its old disk.
        assert_eq!(unused_node_id(&cluster_view, &announcements), Some(NodeId(4)));
    }
}
