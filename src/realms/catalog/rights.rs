//! All permission checks: for writes in log order, and for reads.

use std::cell::Cell;

use super::State;
use super::fields::Fields;
use super::grants::Kind;
use super::ops::{self, Op, Verb};
use super::records::{Grant, Id, Node};
use super::refusals;
use super::rules::{Access, On, Rule, Word, word_below, word_on};

/// The id of the token used for requests without one.
pub const ANONYMOUS: Id = reserved(2);

/// The id of a built-in record. Clients cannot choose such ids.
pub const fn reserved(nth: u8) -> Id {
    let mut id = [0; 16];
    id[15] = nth;
    id
}

/// The caller of an operation, if ACLs are enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct By {
    /// The token's accessor id, which is not secret.
    pub token: Id,
    /// The default policy is `allow`.
    pub is_open: bool,
}

impl By {
    /// Encodes a tag byte and, unless the tag is 0, the token's id.
    pub fn write(by: Option<By>, out: &mut Vec<u8>) {
        out.push(by.map_or(0, |by| 1 + u8::from(by.is_open)));
        out.extend(by.iter().flat_map(|by| by.token));
    }

    /// Decodes a caller. The inner `None` means that no permissions are checked.
    pub fn take(fields: &mut Fields<'_>) -> Option<Option<By>> {
        Some(match fields.byte()? {
            0 => None,
            how => Some(By { token: fields.array()?, is_open: how == 2 }),
        })
    }
}

/// A caller's resolved permissions.
#[derive(Clone, Debug, Default)]
pub struct Rights<'a> {
    /// `None` permits everything.
    by: Option<By>,
    /// The encoded rules of the token, its roles and their policies.
    rules: Vec<&'a [u8]>,
    /// Set once `sees` has hidden a row.
    hides: Cell<bool>,
}

impl Rights<'_> {
    fn rules(&self) -> impl Iterator<Item = Rule<'_>> + Clone {
        self.rules.iter().flat_map(|rules| Rule::all(rules))
    }

    /// Applies the matching rule, or else the default policy. Every permission check ends here.
    fn allow(&self, on: On, access: Access, said: impl FnOnce() -> Option<Word>) -> bool {
        let Some(by) = self.by.filter(|_| on != On::Nothing) else { return true };
        // Access to ACLs always needs an explicit rule.
        said().map_or(by.is_open && on != On::Acl, |word| word.allows(access))
    }

    pub fn allows(&self, on: On, access: Access, name: &[u8]) -> bool {
        self.allow(on, access, || word_on(self.rules(), on, name))
    }

    /// Whether the caller may read the resource. A denial is recorded for `has_hidden`.
    pub fn sees(&self, on: On, name: &[u8]) -> bool {
        let sees = self.allows(on, Access::ToRead, name);
        self.hides.set(self.hides.get() || !sees);
        sees
    }

    /// Returns false only if the caller can read no key with this prefix.
    pub fn may_read_below(&self, prefix: &[u8]) -> bool {
        let is_below = |rule: &Rule<'_>| rule.on == On::Key && rule.name.starts_with(prefix);
        self.allow(On::Key, Access::ToRead, || {
            word_on(self.rules().filter(|rule| !rule.is_exact), On::Key, prefix)
        }) || self.rules().filter(is_below).any(|rule| rule.word.allows(Access::ToRead))
    }

    pub fn has_hidden(&self) -> bool {
        self.hides.get()
    }

    /// Fails with Consul's error text unless the access is allowed.
    pub fn needs(&self, on: On, access: Access, name: &[u8]) -> Result<(), String> {
        if self.allows(on, access, name) { Ok(()) } else { Err(self.lacks(on, access, name)) }
    }

    /// Requires write permission on all keys with this prefix.
    fn needs_below(&self, prefix: &[u8]) -> Result<(), String> {
        let (on, access) = (On::Key, Access::ToWrite);
        let allows = self.allow(on, access, || word_below(self.rules(), on, prefix));
        if allows { Ok(()) } else { Err(self.lacks(on, access, prefix)) }
    }

    fn lacks(&self, on: On, access: Access, name: &[u8]) -> String {
        refusals::lacks(self.by.map_or(ANONYMOUS, |by| by.token), on, access, name)
    }
}

impl State {
    /// Resolves a caller's permissions. Fails if the token does not exist.
    pub fn rights(&self, by: Option<By>) -> Result<Rights<'_>, String> {
        let mut rights = Rights { by, ..Rights::default() };
        let Some(By { token: id, .. }) = by else { return Ok(rights) };
        let token = self.grant(Kind::Token, &id).or_else(|| (id == ANONYMOUS).then(Grant::default));
        let token = token.ok_or(refusals::NO_TOKEN)?;
        let roles = token.all_roles().filter_map(|id| self.grant(Kind::Role, id));
        for grant in std::iter::once(token).chain(roles) {
            let policies = grant.all_policies().filter_map(|id| self.grant(Kind::Policy, id));
            rights.rules.extend(std::iter::once(grant.rules).chain(policies.map(|policy| policy.rules)));
        }
        Ok(rights)
    }

    /// Authorizes a `WRITE` before it is logged. Returns the errors of the operations that the realm would deny, encoded as in its
    /// reply. An operation passes if an earlier one may change the permission that it needs.
    pub fn denials(&self, payload: &[u8]) -> Vec<u8> {
        let (mut fields, mut errors) = (Fields(payload), Vec::new());
        let Some((flags, by @ Some(_))) = ops::take_head(&mut fields) else { return errors };
        let Ok(rights) = self.rights(by) else { return errors };
        let mut has_changed = false;
        for (nth, op) in (0..).zip(std::iter::from_fn(|| Op::take(&mut fields))) {
            if has_changed && !matches!(op, Op::Key(..)) {
                continue;
            }
            match (self.judge(&rights, &op).and_then(|()| self.judge_stored_name(&rights, &op)), op) {
                (Err(error), _) => {
                    ops::put_error(&mut errors, nth, &error);
                    if flags & ops::REPORTS == 0 {
                        break; // Only a transaction reports further errors.
                    }
                }
                (_, Op::Key(..) | Op::Host(..)) => {}
                (_, Op::Node(Verb::Set, node)) if self.has_node(&node) => {}
                _ => has_changed |= !op.reads_only(),
            }
        }
        errors
    }

    /// Whether a `WRITE` has only operations that need no permission because they change nothing. It need not be logged.
    pub fn is_no_op(&self, payload: &[u8]) -> bool {
        let mut fields = Fields(payload);
        matches!(ops::take_head(&mut fields), Some((0, Some(_))))
            && std::iter::from_fn(|| Op::take(&mut fields)).all(|op| match op {
                Op::End(id) => self.session(&id).is_none(),
                Op::Node(Verb::Set, node) => self.has_node(&node),
                _ => false,
            })
    }

    /// The name of a node as it was registered. Lookups ignore case, but rules do not.
    pub fn stored_name<'a>(&'a self, node: &'a str) -> &'a str {
        self.node(node).map_or(node, |node| node.name)
    }

    /// Authorizes an operation again if it spells its node differently from the catalog.
    pub(super) fn judge_stored_name(&self, rights: &Rights<'_>, op: &Op<'_>) -> Result<(), String> {
        if rights.by.is_none() || op.reads_only() {
            return Ok(());
        }
        let mut op = *op;
        let name = match &mut op {
            Op::Node(_, node) => &mut node.name,
            Op::Service(_, node, _) | Op::Check(_, node, _) | Op::Status(node, _) => node,
            Op::Open(_, session) => &mut session.node,
            Op::Locate(coordinate) => &mut coordinate.node,
            _ => return Ok(()),
        };
        let stored = self.stored_name(name);
        if std::mem::replace(name, stored) == stored {
            return Ok(());
        }
        match op {
            Op::Node(..) => rights.needs(On::Node, Access::ToWrite, stored.as_bytes()),
            _ => self.judge(rights, &op),
        }
    }

    fn has_node(&self, node: &Node<'_>) -> bool {
        self.node(node.name).is_some_and(|old| old.says_the_same(node))
    }

    /// Authorizes an operation. The results of reads are filtered separately, by `look`.
    pub fn judge(&self, rights: &Rights<'_>, op: &Op<'_>) -> Result<(), String> {
        if rights.by.is_none() {
            return Ok(());
        }
        let needs = |on, name: &str| rights.needs(on, Access::ToWrite, name.as_bytes());
        let is_end = |verb| matches!(verb, Verb::Delete | Verb::DeleteCas);
        match *op {
            Op::Key(Verb::Get | Verb::GetOrEmpty | Verb::GetTree, ..) => Ok(()),
            // The result of these checks reveals information about the key.
            Op::Key(Verb::CheckSession | Verb::CheckIndex, key, _) => {
                rights.needs(On::Key, Access::ToRead, key)
            }
            Op::Key(Verb::DeleteTree, prefix, _) => rights.needs_below(prefix),
            Op::Key(_, key, _) => rights.needs(On::Key, Access::ToWrite, key),
            _ if op.reads_only() => Ok(()),
            // Registering a service repeats its node. An unchanged node needs no permission.
            Op::Node(Verb::Set, node) if self.has_node(&node) => Ok(()),
            Op::Node(_, node) => {
                let renamed = Some(node.id).filter(|id| !id.is_empty()).and_then(|id| self.node_by_id(id));
                needs(On::Node, renamed.map_or(node.name, |old| old.name))?;
                needs(On::Node, node.name)
            }
            // Servers submit these without a token.
            Op::Lives(_) | Op::Probed(..) => needs(On::Operator, ""),
            Op::Host(..) => Ok(()),
            // Write permission on a node allows deleting its services and checks.
            Op::Service(verb, node, _) | Op::Check(verb, node, _)
                if is_end(verb) && needs(On::Node, node).is_ok() =>
            {
                Ok(())
            }
            Op::Service(verb, node, service) => {
                let old = self.service(node, service.id).map(|old| old.name);
                match old {
                    Some(old) => needs(On::Service, old)?,
                    None if is_end(verb) => needs(On::Node, node)?,
                    None => {}
                }
                if is_end(verb) { Ok(()) } else { needs(On::Service, service.name) }
            }
            Op::Check(_, node, check) | Op::Status(node, check) => {
                let old = self.check(node, check.id).map(|old| old.service);
                let of = |service| match self.service(node, service) {
                    Some(service) => needs(On::Service, service.name),
                    None => needs(On::Node, node),
                };
                let is_new = matches!(op, Op::Check(verb, ..) if !is_end(*verb));
                old.map_or(Ok(()), of)?;
                if is_new || old.is_none() { of(check.service) } else { Ok(()) }
            }
            Op::Open(_, session) => needs(On::Session, session.node),
            Op::End(id) => self.session(&id).map_or(Ok(()), |session| needs(On::Session, session.node)),
            Op::Grant(..) => needs(On::Acl, ""),
            Op::Bootstrap(..) => Ok(()),
            Op::Locate(coordinate) => needs(On::Node, coordinate.node),
            // An unnamed query is protected only by its unguessable id.
            Op::Query(_, id, query) => {
                let old = self.query(&id).map_or("", |old| old.name);
                let mut names = [old, query.name].into_iter().filter(|name| !name.is_empty());
                names.try_for_each(|name| needs(On::Query, name))
            }
            // The door has already authorized the requests that produce these.
            Op::Fire(_) | Op::Setting(..) | Op::At(..) | Op::Fades(..) => Ok(()),
        }
    }
}
