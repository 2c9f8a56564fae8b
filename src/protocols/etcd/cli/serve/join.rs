//! The checks of a node with an empty data directory, which queries the members in
//! `--initial-cluster` for the membership. A joining node learns its id this way. A former member
//! that has lost its disk gets an error.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use quorate_base::{ClusterId, Incarnation, Member, Membership, NodeId};
use quorate_etcd::Etcd;
use quorate_tls as tls;

use crate::serve::settings::StartupPlan;
use crate::serve::urls::Url;
use quorate_cli::discovery::{self, MembersResult};

/// How long to wait for a member that knows this node. A recent `etcdctl member add` may not have
/// reached all members yet.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the cluster id and the node id that the cluster has assigned to this joining node.
pub fn find_cluster(plan: &StartupPlan) -> Result<(ClusterId, NodeId)> {
    let started_at = Instant::now();
    let own_url = &plan.own_url;
    let mut has_member_list = false;

    loop {
        let mut errors = Vec::new();
        for (url, response) in query_members(plan)? {
            match response {
                Ok((cluster, members)) => match find_self(&members, own_url) {
                    Some(member) if member.incarnation == Incarnation::UNKNOWN => {
                        return Ok((cluster, member.id));
                    }
                    Some(member) => return Err(already_member_error(plan, member)),
                    None => has_member_list |= !members.members().is_empty(),
                },
                Err(error) => errors.push(format!("{url}: {error}")),
            }
        }

        if started_at.elapsed() > JOIN_TIMEOUT {
            ensure!(
                has_member_list,
                "no member in --initial-cluster returned the member list: {}",
                errors.join("; ")
            );
            let name = plan.config.protocols.get::<Etcd>().name.as_deref().unwrap_or_default();
            bail!(
                "the members do not know {own_url}; add it first: etcdctl member add {name} \
                 --peer-urls={own_url}"
            );
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Fails if this node is configured as a founding member, but the running cluster has already
/// recorded an incarnation for it. That means that the node has lost its disk. Members that do not
/// respond are assumed not to have started yet.
pub fn check_founder(plan: &StartupPlan) -> Result<()> {
    for (_, response) in query_members(plan)? {
        if let Ok((cluster, members)) = response
            && Some(cluster) == plan.config.cluster
            && let Some(member) = find_self(&members, &plan.own_url)
            && member.incarnation != Incarnation::UNKNOWN
        {
            return Err(already_member_error(plan, member));
        }
    }
    Ok(())
}

fn find_self<'m>(members: &'m Membership, own_url: &Url) -> Option<&'m Member> {
    members.members().iter().find(|member| member.address == own_url.address)
}

fn already_member_error(plan: &StartupPlan, member: &Member) -> anyhow::Error {
    let name = plan.config.protocols.get::<Etcd>().name.as_deref().unwrap_or_default();
    let own_url = &plan.own_url;
    anyhow!(
        "{own_url} is member {} already, with another data directory than {}, which is empty. If \
         that one is lost: etcdctl member remove it, etcdctl member add {name} \
         --peer-urls={own_url}, then start with --initial-cluster-state=existing",
        member.id,
        plan.config.data_dir.display()
    )
}

fn query_members(plan: &StartupPlan) -> Result<Vec<(Url, MembersResult)>> {
    let options = plan.config.host_tls.as_ref().and_then(|host_tls| host_tls.peers.as_ref());
    let client_config = |options: &tls::TlsOptions| match &options.ca {
        Some(ca) => tls::client_config(ca, Some((&options.cert, &options.key))),
        None => Ok(tls::insecure_client_config()),
    };
    let tls = options.map(client_config).transpose()?;

    let responses = discovery::query_members(
        &plan.config,
        tls.as_ref(),
        plan.peer_urls.iter().map(|url| &*url.address),
    )?;
    Ok(plan.peer_urls.iter().cloned().zip(responses).collect())
}
