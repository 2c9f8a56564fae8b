//! Attacks by removed members that still know the cluster secret (`--outsiders`). These impostors
//! forward admin commands signed with their old directory keys, impersonate current members, and
//! send forged configurations.

use std::collections::BTreeMap;

use quorate_base::ports::Net;
use quorate_base::{ConnId, Epoch, Incarnation, Index, Member, MemberId, Membership, NodeId, Role};
use quorate_pipeline::peer::{
    AdminQuery, Authenticator, CHALLENGE_PREFIX, PeerQuery, decode_response,
};
use quorate_replica::{Hello, Msg, Replica};

use crate::environment::Environment;
use crate::host::Host;
use crate::host::credentials::{dir_key, secrets};
use crate::net::{OwnedNetEvent, VirtualNet, outsider_id};

/// The state of a connection that an impostor has opened.
struct Exchange {
    target: NodeId,
    auth: Authenticator,
    attack: Attack,
    inbox: Vec<u8>,
    /// The bytes to send next.
    outbox: Vec<u8>,
    /// Whether the previous send has completed.
    can_send: bool,
}

enum Attack {
    AdminCommand(PeerQuery),
    /// Sends the `Hello` of another member, and then, after authentication, the encoded messages.
    Impersonate(Box<Hello>, Vec<u8>),
}

/// The running attacks, by the outsider's index and its connection. Each has at most one send in
/// progress.
#[derive(Default)]
pub struct Impostors {
    exchanges: BTreeMap<(usize, ConnId), Exchange>,
}

impl Impostors {
    /// Starts an attack on the connection `conn` of the outsider at `index`: forwards an admin
    /// command or impersonates a member. Returns false if no suitable identity exists.
    pub fn start_attack(
        &mut self,
        env: &mut Environment,
        index: usize,
        conn: ConnId,
        hello: Hello,
        messages: &[u8],
    ) -> bool {
        let Some(exchange) = new_exchange(env, hello, messages) else { return false };
        self.exchanges.insert((index, conn), exchange);
        self.flush(&mut env.net, index, conn);
        true
    }

    pub fn on_event(&mut self, env: &mut Environment, index: usize, event: OwnedNetEvent) {
        match event {
            OwnedNetEvent::Bytes { conn, bytes } => {
                let Some(exchange) = self.exchanges.get_mut(&(index, conn)) else { return };
                exchange.inbox.extend_from_slice(&bytes);
                exchange.process_inbox(&mut env.stats.admin_commands_rejected);
                self.flush(&mut env.net, index, conn);
            }
            OwnedNetEvent::Sent { conn, .. } => {
                let Some(exchange) = self.exchanges.get_mut(&(index, conn)) else { return };
                exchange.can_send = true;
                self.flush(&mut env.net, index, conn);
            }
            OwnedNetEvent::Closed { conn, .. } => self.on_closed(index, conn),
            _ => {}
        }
    }

    pub fn on_closed(&mut self, index: usize, conn: ConnId) {
        self.exchanges.remove(&(index, conn));
    }

    fn flush(&mut self, net: &mut VirtualNet, index: usize, conn: ConnId) {
        let Some(exchange) = self.exchanges.get_mut(&(index, conn)) else { return };
        if exchange.can_send && !exchange.outbox.is_empty() {
            exchange.can_send = false;
            net.for_node(outsider_id(index)).send(conn, std::mem::take(&mut exchange.outbox));
        }
    }
}

/// Chooses an attack, and prepares its first bytes.
fn new_exchange(env: &mut Environment, hello: Hello, messages: &[u8]) -> Option<Exchange> {
    let removed_member = pick_removed_member(env)?;
    let salt = std::array::from_fn(|_| env.fault_rng.next_u64() as u8);
    let mut auth = Authenticator::new(Some(dir_key(removed_member)), salt);
    auth.secrets = env.swarm.has_secret.then(secrets);

    let target = hello.to;
    let mut outbox = Vec::new();
    let attack = if env.fault_rng.chance(0.5) {
        // Include the real sender in the command, so that `check_admin_commands` can identify
        // it.
        let command = format!(
            "order DELETE /member/{} {} {}",
            hello.to, removed_member.id, removed_member.incarnation.0
        );
        let query = PeerQuery::Page(command);
        outbox = query.encode();
        Attack::AdminCommand(query)
    } else {
        let member = pick_member_with_key(env, target).filter(|member| *member != removed_member);
        let forgery = forge_membership(env, target, removed_member);
        let (member, claim) = forgery.or(member.map(|member| (member, Vec::new())))?;

        let messages = [&claim, messages].concat();
        let hello = auth.sign_hello(Hello { from: member, ..hello });
        hello.encode(&mut outbox);
        if auth.secrets.is_none() {
            outbox.extend_from_slice(&messages);
        }
        Attack::Impersonate(Box::new(hello), messages)
    };

    Some(Exchange { target, auth, attack, inbox: Vec::new(), outbox, can_send: true })
}

fn pick_removed_member(env: &mut Environment) -> Option<MemberId> {
    let former_members = env.cluster.former_members();
    (!former_members.is_empty()).then(|| *env.fault_rng.pick(former_members))
}

/// Picks another member whose key is in the committed configuration of node `to`.
fn pick_member_with_key(env: &mut Environment, to: NodeId) -> Option<MemberId> {
    let replica = env.cluster[to].replica()?;
    let members = replica.log().config_for(replica.commit()).1.members().iter();
    let members_with_keys = members.filter(|member| member.key.is_some() && member.id != to);
    let member_ids: Vec<MemberId> = members_with_keys.map(Member::member_id).collect();
    (!member_ids.is_empty()).then(|| *env.fault_rng.pick(&member_ids))
}

/// Forges the identity of a new voter, or of a learner whose incarnation is not recorded yet.
/// Returns the identity and the encoded message that claims its membership. The target `to` may
/// be joining or partitioned. Returns `None` if the target is down, or if it cannot detect the
/// forgery because it runs an old build or the members' keys are not recorded. `disk_owner` is
/// the removed member whose key the impostor uses.
fn forge_membership(
    env: &mut Environment,
    to: NodeId,
    disk_owner: MemberId,
) -> Option<(MemberId, Vec<u8>)> {
    let target_replica = env.cluster[to].replica()?;
    let has_keys = |node: &Replica| node.log().config_for(node.commit()).1.has_keys();
    let reports_keys = |host: &Host| match host.replica() {
        Some(node) => node.is_joining() || has_keys(node),
        None => !host.should_run,
    };
    let is_protected = match target_replica.is_joining() {
        true => target_replica.verifies_keys() && env.cluster.iter().all(reports_keys),
        false => has_keys(target_replica),
    };

    let is_unclaimed =
        |member: &&Member| member.incarnation == Incarnation::UNKNOWN && member.id != disk_owner.id;
    let id = target_replica
        .config()
        .members()
        .iter()
        .find(is_unclaimed)
        .map_or(NodeId(9), |member| member.id);
    let forged_id = is_protected
        .then(|| MemberId { id, incarnation: Incarnation(env.fault_rng.next_u64()) })?;

    let config =
        Membership::new(vec![Member::new(forged_id.id, forged_id.incarnation, Role::Voter, "")]);
    let mut claim = Vec::new();
    Msg::Membership { epoch: Epoch(1 << 20), index: Index(1 << 40), config }.encode(&mut claim);
    Some((forged_id, claim))
}

/// Checks the forwarded admin commands that a node has accepted. Only impostors send such
/// commands. A node may accept a command only if its log still lists the sender as a member, or
/// if no keys are recorded yet.
pub fn check_admin_commands(env: &mut Environment, node: NodeId) {
    let Some(process) = &mut env.cluster[node].process else { return };
    let Some(fake_admin) = &mut process.fake_admin else { return };

    while let Some(AdminQuery { signer, page, .. }) = fake_admin.next_query() {
        let mut id_parts = page.rsplit(' ').map(|word| word.parse::<u64>().unwrap_or(0));
        let incarnation = Incarnation(id_parts.next().unwrap_or(0));
        let sender_id = MemberId { id: NodeId(id_parts.next().unwrap_or(0) as u8), incarnation };

        let order = &process.core.order;
        let log = order.replica().log();
        let commit = order.replica().commit();
        let is_member = log.configs().iter().any(|(_, config)| config.contains(sender_id));
        let has_keys = log.config_for(commit).1.has_keys();
        if has_keys && !is_member || signer.is_some_and(|signer| signer != sender_id.id) {
            return env.fail(format!(
                "node {node} accepted a command from {sender_id} as one from {signer:?}: {page}"
            ));
        }
    }
}

impl Exchange {
    fn process_inbox(&mut self, rejected_count: &mut u64) {
        match &self.attack {
            Attack::AdminCommand(query) => {
                if let Some(challenge) = self
                    .inbox
                    .strip_prefix(CHALLENGE_PREFIX)
                    .and_then(|challenge| challenge.first_chunk())
                {
                    let Authenticator { secrets, key, .. } = &self.auth;
                    self.outbox = query.challenge_response(
                        self.target,
                        challenge,
                        secrets.as_ref(),
                        key.as_deref(),
                    );
                    self.inbox.clear();
                } else if let Ok(Some(response)) = decode_response(&self.inbox) {
                    *rejected_count += u64::from(response.starts_with(b"{\"error\""));
                }
            }
            Attack::Impersonate(hello, messages) => {
                if let Ok(Some((response, _))) = self.auth.respond(hello, &self.inbox) {
                    self.outbox = [&response[..], messages].concat();
                    self.inbox.clear();
                }
            }
        }
    }
}
