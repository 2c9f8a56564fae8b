//! ACL checks for reads and writes. Writes are checked in log order.

use std::cell::Cell;
use std::collections::BTreeSet;

use quorate_base::meter::{Meter, Rate};
use quorate_tables::access::Access as TableAccess;

use super::acl::AclKind;
use super::errors;
use super::fields::FieldReader;
use super::ops::{self, Op, Verb};
use super::reader::Reader;
use super::records::{Check, Grant, Id, Node, Service};
use super::rules::{Access, AccessLevel, Resource, Rule, level_for_name, level_for_prefix};

/// The id of the token that applies to requests without a token.
pub const ANONYMOUS: Id = reserved_id(2);

/// Returns the id of the built-in ACL record with this number. Clients cannot choose such ids.
pub const fn reserved_id(number: u8) -> Id {
    let mut id = [0; 16];
    id[15] = number;
    id
}

/// The caller of an operation, if ACLs are enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The token's accessor id, which is not secret.
    pub token: Id,
    /// Whether the default policy is "allow".
    pub default_allow: bool,
}

impl Caller {
    /// Encodes a tag byte and, unless the tag is 0, the token's id.
    pub fn write(caller: Option<Caller>, out: &mut Vec<u8>) {
        out.push(caller.map_or(0, |caller| 1 + u8::from(caller.default_allow)));
        out.extend(caller.iter().flat_map(|caller| caller.token));
    }

    /// Decodes a caller. The inner `None` means that no permissions are checked.
    pub fn take(fields: &mut FieldReader<'_>) -> Option<Option<Caller>> {
        Some(match fields.byte()? {
            0 => None,
            tag => Some(Caller { token: fields.array()?, default_allow: tag == 2 }),
        })
    }
}

/// The cost of a byte of the encoded rules, in one pass over them.
pub(super) const RULE_BYTE: Rate = Rate::units(1);

/// Sorting a rule takes as long as a pass over this many bytes of rules.
const SORTED_RULE_BYTES: usize = 1 << 10;

/// A caller's resolved permissions. Each check charges the meter for a pass over the rules.
#[derive(Clone, Debug)]
pub struct Authorizer<'a> {
    /// The caller whose permissions these are. If it is `None`, everything is permitted.
    caller: Option<Caller>,
    /// The encoded rules of the token, its roles and their policies.
    rules: Vec<&'a [u8]>,
    /// Whether `can_read` has hidden a result from the caller.
    has_filtered: Cell<bool>,
    rule_bytes: usize,
    /// The number of links to policies in the token and its roles, including repeated ones.
    link_count: usize,
    meter: &'a Meter,
}

impl<'a> Authorizer<'a> {
    /// An authorizer that permits everything.
    pub fn unrestricted(meter: &'a Meter) -> Authorizer<'a> {
        let has_filtered = Cell::new(false);
        Authorizer {
            caller: None,
            rules: Vec::new(),
            has_filtered,
            rule_bytes: 0,
            link_count: 0,
            meter,
        }
    }

    /// The size of the rules that each check visits. It is the same on all members.
    pub(super) fn rule_bytes(&self) -> usize {
        self.rule_bytes
    }

    pub(super) fn link_count(&self) -> usize {
        self.link_count
    }

    /// The cost of sorting the rules under a prefix that `op` deletes, in units of `RULE_BYTE`.
    pub(super) fn sort_bytes(&self, op: &Op<'_>) -> usize {
        let Op::Key(Verb::DeleteTree, prefix, _) = *op else { return 0 };
        SORTED_RULE_BYTES * self.key_rules_under(prefix).count()
    }

    fn key_rules_under(&self, prefix: &[u8]) -> impl Iterator<Item = Rule<'_>> {
        self.rules()
            .filter(move |rule| rule.resource == Resource::Key && rule.name.starts_with(prefix))
    }

    fn add_rules(&mut self, rules: &'a [u8]) {
        self.rules.push(rules);
        self.rule_bytes += size_of::<&[u8]>() + rules.len();
    }

    fn rules(&self) -> impl Iterator<Item = Rule<'_>> + Clone {
        self.meter.charge_each(RULE_BYTE, self.rule_bytes);
        self.rules.iter().flat_map(|rules| Rule::decode_all(rules))
    }

    /// Decides by the access level that `find_level` returns, or by the default policy if no rule
    /// matches. Every permission check calls this function.
    fn decide(
        &self,
        resource: Resource,
        access: Access,
        find_level: impl FnOnce() -> Option<AccessLevel>,
    ) -> bool {
        let Some(caller) = self.caller.filter(|_| resource != Resource::Public) else {
            return true;
        };
        // Access to ACLs always needs an explicit rule.
        find_level()
            .map_or(caller.default_allow && resource != Resource::Acl, |level| level.allows(access))
    }

    pub fn allows(&self, resource: Resource, access: Access, name: &[u8]) -> bool {
        self.decide(resource, access, || level_for_name(self.rules(), resource, name))
    }

    /// Whether the caller may read the resource. A denial is recorded for `has_filtered`.
    pub fn can_read(&self, resource: Resource, name: &[u8]) -> bool {
        let can_read = self.allows(resource, Access::ToRead, name);
        self.has_filtered.set(self.has_filtered.get() || !can_read);
        can_read
    }

    /// Whether the caller might be able to read some key with this prefix. False means that it
    /// certainly cannot.
    pub fn can_read_any_under(&self, prefix: &[u8]) -> bool {
        self.decide(Resource::Key, Access::ToRead, || {
            level_for_name(self.rules().filter(|rule| !rule.is_exact), Resource::Key, prefix)
        }) || self.key_rules_under(prefix).any(|rule| rule.level.allows(Access::ToRead))
    }

    /// Whether the caller might have this access to some resource. False means that it certainly
    /// does not.
    pub fn allows_any(&self, access: Access) -> bool {
        self.caller.is_none_or(|caller| caller.default_allow)
            || self.rules().any(|rule| rule.level.allows(access))
    }

    pub fn has_filtered(&self) -> bool {
        self.has_filtered.get()
    }

    /// Fails with Consul's error text unless the access is allowed.
    pub fn require(&self, resource: Resource, access: Access, name: &[u8]) -> Result<(), String> {
        if self.allows(resource, access, name) {
            Ok(())
        } else {
            Err(self.denied_error(resource, access, name))
        }
    }

    /// Requires write permission on all keys with this prefix. The caller charges `sort_bytes`.
    fn require_prefix_write(&self, prefix: &[u8]) -> Result<(), String> {
        let resource = Resource::Key;
        let access = Access::ToWrite;
        let is_allowed =
            self.decide(resource, access, || level_for_prefix(self.rules(), resource, prefix));
        if is_allowed { Ok(()) } else { Err(self.denied_error(resource, access, prefix)) }
    }

    fn denied_error(&self, resource: Resource, access: Access, name: &[u8]) -> String {
        errors::permission_denied(
            self.caller.map_or(ANONYMOUS, |caller| caller.token),
            resource,
            access,
            name,
        )
    }
}

impl<'a, A: TableAccess> Reader<'a, A> {
    /// Resolves a caller's permissions. The inner result is an error if the token does not exist.
    pub fn authorizer(
        self,
        caller: Option<Caller>,
    ) -> Result<Result<Authorizer<'a>, String>, A::Error> {
        let mut authorizer = Authorizer { caller, ..Authorizer::unrestricted(self.meter()) };
        let Some(Caller { token: id, .. }) = caller else { return Ok(Ok(authorizer)) };
        let token =
            self.grant(AclKind::Token, &id).or_else(|| (id == ANONYMOUS).then(Grant::default));
        let Some(token) = token else { return Ok(Err(errors::ACL_NOT_FOUND.into())) };

        // Many roles can link to one policy. Its rules count only once.
        let mut policy_ids = BTreeSet::new();
        let roles = token.role_ids().filter_map(|id| self.grant(AclKind::Role, id));
        for grant in std::iter::once(token).chain(roles) {
            let link_count = grant.policy_ids().count();
            self.access().charge(Rate::RECORD.cost(link_count))?;
            authorizer.link_count += link_count;
            authorizer.add_rules(grant.rules);

            let has_one_grant = token.roles.is_empty();
            for id in grant.policy_ids().filter(|id| has_one_grant || policy_ids.insert(*id)) {
                authorizer.add_rules(self.grant(AclKind::Policy, id).unwrap_or_default().rules);
                self.access().charge(0)?;
            }
        }
        Ok(Ok(authorizer))
    }

    /// Authorizes a `WRITE` before it is logged. Returns the errors of the operations that the
    /// realm would deny, encoded as in the realm's reply. Skips an operation if an earlier
    /// operation may change the required permission. The realm checks skipped operations when it
    /// applies the command.
    pub fn denials(self, payload: &[u8]) -> Result<Vec<u8>, A::Error> {
        let mut fields = FieldReader(payload);
        let mut errors = Vec::new();
        let Some((flags, caller @ Some(_))) = ops::take_header(&mut fields) else {
            return Ok(errors);
        };
        let Ok(authorizer) = self.authorizer(caller)? else { return Ok(errors) };
        let mut has_changed = false;
        for (op_index, op) in (0..).zip(std::iter::from_fn(|| Op::take(&mut fields))) {
            let sort_cost = RULE_BYTE.cost(authorizer.sort_bytes(&op));
            self.access().charge(Rate::RECORD.cost(1) + sort_cost)?;
            if has_changed && !matches!(op, Op::Key(..)) {
                continue;
            }
            let result = self
                .authorize(&authorizer, &op)
                .and_then(|()| self.authorize_stored_name(&authorizer, &op));
            match (result.and_then(|()| self.authorize_logging(&authorizer, &op, flags)), op) {
                (Err(error), _) => {
                    ops::put_error(&mut errors, op_index, &error);
                    if flags & ops::FLAG_TXN == 0 {
                        break; // Only a transaction reports further errors.
                    }
                }
                (_, Op::Key(..) | Op::RegisterHost(..)) => {}
                (_, Op::Node(Verb::Set, node)) if self.has_identical_node(&node) => {}
                _ => has_changed |= !op.is_read_only(),
            }
        }
        Ok(errors)
    }

    /// Checks the operations that the realm permits to all callers, so that a client without
    /// permissions cannot fill the log.
    fn authorize_logging(
        self,
        authorizer: &Authorizer<'_>,
        op: &Op<'_>,
        flags: u8,
    ) -> Result<(), String> {
        match *op {
            Op::Node(Verb::Set, node) if flags & ops::FLAG_TXN != 0 => authorizer.require(
                Resource::Node,
                Access::ToWrite,
                self.stored_name(node.name).as_bytes(),
            ),
            Op::Query(verb, _, query)
                if verb != Verb::Delete && query.name.is_empty() && query.is_template == 0 =>
            {
                let node = query
                    .session
                    .try_into()
                    .ok()
                    .and_then(|id| self.session(&id))
                    .map_or("", |session| session.node);
                authorizer.require(Resource::Session, Access::ToWrite, node.as_bytes())
            }
            Op::Bootstrap(reset_index, ..) => self.check_bootstrap(reset_index),
            _ => Ok(()),
        }
    }

    pub(super) fn check_bootstrap(self, reset_index: u64) -> Result<(), String> {
        match self.topic_index(super::topics::Topic::Bootstrap) {
            index if index == reset_index => Ok(()),
            index => Err(format!(
                "Permission denied: ACL bootstrap no longer allowed (reset index: {index})"
            )),
        }
    }

    /// Whether all operations of a `WRITE` change nothing and therefore need no permission. Such a
    /// command need not be logged.
    pub fn is_no_op(self, payload: &[u8]) -> Result<bool, A::Error> {
        let mut fields = FieldReader(payload);
        if !matches!(ops::take_header(&mut fields), Some((0, Some(_)))) {
            return Ok(false);
        }

        while let Some(op) = Op::take(&mut fields) {
            self.access().charge(0)?;
            match op {
                Op::DestroySession(id) if self.session(&id).is_none() => {}
                Op::Node(Verb::Set, node) if self.has_identical_node(&node) => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// The name of a node as it was spelled at registration. Node lookups ignore case, but ACL
    /// rules do not.
    pub fn stored_name(self, node: &'a str) -> &'a str {
        self.node(node).map_or(node, |node| node.name)
    }

    /// Authorizes an operation again under its node's registered name, if the request spells that
    /// name differently. Node lookups ignore case but ACL rules do not, so another spelling could
    /// otherwise bypass a rule.
    pub(super) fn authorize_stored_name(
        self,
        authorizer: &Authorizer<'_>,
        op: &Op<'_>,
    ) -> Result<(), String> {
        if authorizer.caller.is_none() || op.is_read_only() {
            return Ok(());
        }
        let mut op = *op;
        let name = match &mut op {
            Op::Node(_, node) => &mut node.name,
            Op::Service(_, node, _) | Op::Check(_, node, _) | Op::CheckStatus(node, _) => node,
            Op::CreateSession(_, session) => &mut session.node,
            Op::SetCoordinate(coordinate) => &mut coordinate.node,
            _ => return Ok(()),
        };
        let stored_name = self.stored_name(name);
        if std::mem::replace(name, stored_name) == stored_name {
            return Ok(());
        }
        match op {
            Op::Node(..) => {
                authorizer.require(Resource::Node, Access::ToWrite, stored_name.as_bytes())
            }
            _ => self.authorize(authorizer, &op),
        }
    }

    fn has_identical_node(self, node: &Node<'_>) -> bool {
        self.node(node.name).is_some_and(|old| old.same_content(node))
    }

    /// Authorizes an operation. The results of reads are filtered separately, by `execute_read`.
    pub fn authorize(self, authorizer: &Authorizer<'_>, op: &Op<'_>) -> Result<(), String> {
        if authorizer.caller.is_none() {
            return Ok(());
        }
        let require_write =
            |resource, name: &str| authorizer.require(resource, Access::ToWrite, name.as_bytes());
        let is_delete = |verb| matches!(verb, Verb::Delete | Verb::DeleteCas);
        match *op {
            Op::Key(Verb::Get | Verb::GetOrEmpty | Verb::GetTree, ..) => Ok(()),
            // These verbs need read permission, because their result reveals information about the
            // key.
            Op::Key(Verb::CheckSession | Verb::CheckIndex, key, _) => {
                authorizer.require(Resource::Key, Access::ToRead, key)
            }
            Op::Key(Verb::DeleteTree, prefix, _) => authorizer.require_prefix_write(prefix),
            Op::Key(_, key, _) => authorizer.require(Resource::Key, Access::ToWrite, key),
            _ if op.is_read_only() => Ok(()),
            // Registering a service also writes its node. That write needs no permission if it
            // leaves the node unchanged.
            Op::Node(Verb::Set, node) if self.has_identical_node(&node) => Ok(()),
            Op::Node(_, node) => {
                let existing_node =
                    Some(node.id).filter(|id| !id.is_empty()).and_then(|id| self.node_by_id(id));
                require_write(Resource::Node, existing_node.map_or(node.name, |old| old.name))?;
                require_write(Resource::Node, node.name)
            }
            // Servers submit these operations without a token, and so skip authorization. Any other
            // caller needs `operator:write`.
            Op::ServerAlive(_) | Op::ProbeResult(..) => require_write(Resource::Operator, ""),
            Op::RegisterHost(..) => Ok(()),
            // Write permission on a node allows deleting its services and checks.
            Op::Service(verb, node, _) | Op::Check(verb, node, _)
                if is_delete(verb) && require_write(Resource::Node, node).is_ok() =>
            {
                Ok(())
            }
            Op::Service(verb, node, service) => {
                self.authorize_service(authorizer, node, &service, is_delete(verb))
            }
            Op::Check(_, node, check) | Op::CheckStatus(node, check) => {
                let is_new = matches!(op, Op::Check(verb, ..) if !is_delete(*verb));
                self.authorize_check(authorizer, node, &check, is_new)
            }
            Op::CreateSession(_, session) => require_write(Resource::Session, session.node),
            Op::DestroySession(id) => self
                .session(&id)
                .map_or(Ok(()), |session| require_write(Resource::Session, session.node)),
            Op::Grant(..) => require_write(Resource::Acl, ""),
            Op::Bootstrap(..) => Ok(()),
            Op::SetCoordinate(coordinate) => require_write(Resource::Node, coordinate.node),
            // An unnamed query is protected only by its unguessable id. The door authorizes unnamed
            // templates.
            Op::Query(_, id, query) => {
                let old_name = self.query(&id).map_or("", |old| old.name);
                let mut names = [old_name, query.name].into_iter().filter(|name| !name.is_empty());
                names.try_for_each(|name| require_write(Resource::Query, name))
            }
            // The door has already authorized the requests that produce these operations.
            Op::FireEvent(_) | Op::Autopilot(..) | Op::SetIndexes(..) | Op::SetKeyTtl(..) => Ok(()),
        }
    }

    fn authorize_service(
        self,
        authorizer: &Authorizer<'_>,
        node: &str,
        service: &Service<'_>,
        is_delete: bool,
    ) -> Result<(), String> {
        let require_write =
            |resource, name: &str| authorizer.require(resource, Access::ToWrite, name.as_bytes());

        let old_name = self.service(node, service.id).map(|old| old.name);
        match old_name {
            Some(old_name) => require_write(Resource::Service, old_name)?,
            None if is_delete => require_write(Resource::Node, node)?,
            None => {}
        }
        if is_delete { Ok(()) } else { require_write(Resource::Service, service.name) }
    }

    /// `is_new` is true if the operation stores `check`.
    fn authorize_check(
        self,
        authorizer: &Authorizer<'_>,
        node: &str,
        check: &Check<'_>,
        is_new: bool,
    ) -> Result<(), String> {
        let require_write =
            |resource, name: &str| authorizer.require(resource, Access::ToWrite, name.as_bytes());
        let old_service_id = self.check_head(node, check.id).map(|old| old.service);
        let require_owner_write = |service| match self.service_head(node, service) {
            Some(service) => require_write(Resource::Service, service.name),
            None => require_write(Resource::Node, node),
        };

        old_service_id.map_or(Ok(()), require_owner_write)?;
        if is_new || old_service_id.is_none() { require_owner_write(check.service) } else { Ok(()) }
    }
}
