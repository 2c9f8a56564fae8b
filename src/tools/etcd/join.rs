//! A node with an empty directory asks the members in its flags who belongs to the cluster. A node that joins learns its id from
//! them. A former member whose disk is lost gets an error.

use std::time::{Duration, Instant};

use quorate_base::{ClusterId, Incarnation, Member, Membership, NodeId};
use quorate_tls as tls;

use crate::tools::discovery::{self, Answer};
use crate::tools::etcd::settings::Plan;
use crate::tools::etcd::urls::Url;

/// How long to wait until a member knows this node. A recent `etcdctl member add` may not have reached all members yet.
const KNOWN: Duration = Duration::from_secs(10);

/// The cluster of this node, and its id there.
pub fn find(plan: &Plan) -> Result<(ClusterId, NodeId), String> {
    let (begin, own, mut known) = (Instant::now(), &plan.own, false);
    loop {
        let mut errors = Vec::new();
        for (url, answer) in ask(plan)? {
            match answer {
                Ok((cluster, members)) => match itself(&members, own) {
                    Some(member) if member.incarnation == Incarnation::OPEN => {
                        return Ok((cluster, member.id));
                    }
                    Some(member) => return Err(was_here(plan, member)),
                    None => known |= !members.members().is_empty(),
                },
                Err(why) => errors.push(format!("{url}: {why}")),
            }
        }
        if begin.elapsed() > KNOWN {
            return Err(match known {
                true => format!(
                    "the members do not know {own}; add it first: etcdctl member add {} --peer-urls={own}",
                    plan.config.doors.etcd.name.as_deref().unwrap_or_default()
                ),
                false => {
                    format!("no member in --initial-cluster returned the member list: {}", errors.join("; "))
                }
            });
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// If the cluster runs and has this founder's incarnation on record, the founder has lost its disk. Members that do not answer
/// have not started yet, either.
pub fn check_founder(plan: &Plan) -> Result<(), String> {
    for (_, answer) in ask(plan)? {
        if let Ok((cluster, members)) = answer
            && Some(cluster) == plan.config.cluster
            && let Some(member) = itself(&members, &plan.own)
            && member.incarnation != Incarnation::OPEN
        {
            return Err(was_here(plan, member));
        }
    }
    Ok(())
}

fn itself<'m>(members: &'m Membership, own: &Url) -> Option<&'m Member> {
    members.members().iter().find(|member| member.address == own.place)
}

fn was_here(plan: &Plan, member: &Member) -> String {
    let (name, own) = (plan.config.doors.etcd.name.as_deref().unwrap_or_default(), &plan.own);
    format!(
        "{own} is member {} already, with another data directory than {}, which is empty. If that one is lost: etcdctl member \
         remove it, etcdctl member add {name} --peer-urls={own}, then start with --initial-cluster-state=existing",
        member.id,
        plan.config.data.display()
    )
}

fn ask(plan: &Plan) -> Result<Vec<(Url, Answer)>, String> {
    let paths = plan.config.by_host.as_ref().and_then(|by_host| by_host.peers.as_ref());
    let trust = |paths: &tls::Paths| match &paths.ca {
        Some(ca) => tls::client(ca, Some((&paths.cert, &paths.key))),
        None => Ok(tls::client_of_anybody()),
    };
    let tls = paths.map(trust).transpose().map_err(|why| why.to_string())?;
    let answers = discovery::ask(&plan.config, tls.as_ref(), plan.others.iter().map(|url| &*url.place))?;
    Ok(plan.others.iter().cloned().zip(answers).collect())
}
