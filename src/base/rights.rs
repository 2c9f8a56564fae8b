//! The rights of clients of the admin door.

use super::Identity;

/// A right that an operator grants to identities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Read the node's status, metrics and connections.
    See,
    /// Change members, move leadership.
    Operate,
    /// The whole state, regardless of the permissions in it, including user names and password hashes.
    ReadAll,
}

impl Right {
    /// The configuration key that grants it.
    pub fn key(self) -> &'static str {
        match self {
            Right::See => "may-see",
            Right::Operate => "may-operate",
            Right::ReadAll => "may-read-all",
        }
    }
}

impl std::fmt::Display for Right {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Right::See => "see",
            Right::Operate => "operate",
            Right::ReadAll => "read all data",
        })
    }
}

/// In a list of identities: every client, with or without a certificate.
pub const ANYBODY: &str = "anybody";

/// Which identities have which rights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rights {
    /// No right is granted by name. Every client may see, and the other rights need the node's admin token. `certified`: only
    /// clients with a certificate may see.
    ByToken {
        certified: bool,
    },
    Given {
        see: Vec<String>,
        operate: Vec<String>,
        read_all: Vec<String>,
    },
}

impl Rights {
    /// Whether the dashboard may make changes with the rights of the browser's user. `said`: the operator's setting. By default
    /// it may not if neither rights nor certificates are configured.
    pub fn let_pages_write(&self, said: Option<bool>) -> bool {
        said.unwrap_or(*self != Rights::ByToken { certified: false })
    }

    /// No right is granted by name.
    pub fn are_by_token(&self) -> bool {
        matches!(self, Rights::ByToken { .. })
    }

    /// The rights to operate and to read all data include the right to see: neither is of use without it.
    pub fn allow(&self, who: Option<&Identity>, right: Right) -> bool {
        let (see, operate, read_all) = match self {
            Rights::ByToken { certified } => return right == Right::See && (!certified || who.is_some()),
            Rights::Given { see, operate, read_all } => (see, operate, read_all),
        };
        let has = |given: &Vec<String>| {
            given.iter().any(|one| one == ANYBODY || who.is_some_and(|who| who.subject == *one))
        };
        match right {
            Right::See => has(see) || has(operate) || has(read_all),
            Right::Operate => has(operate),
            Right::ReadAll => has(read_all),
        }
    }
}

/// The error message for a client that lacks a right: which one, and how to grant it.
pub fn lacks(who: Option<&Identity>, right: Right, certified: bool) -> String {
    let key = right.key();
    match who {
        Some(Identity { subject, .. }) if !subject.is_empty() => format!(
            "{subject} lacks the right to {right}; to grant it, set {key} = [{subject:?}] in the configuration of each node \
             (--{key})"
        ),
        _ if certified => format!(
            "a client that presents no certificate with a subject lacks the right to {right}; present one (--tls-cert) whose \
             subject is listed under {key} in the configuration of each node (--{key})"
        ),
        _ => format!(
            "no client has the right to {right}; to grant it to all clients of this port, set {key} = [\"{ANYBODY}\"] in the \
             configuration of each node (--{key})"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_right_applies_only_to_its_grantees() {
        let named = |subject: &str| Identity { subject: subject.into(), ..Identity::default() };
        let (ann, bob) = (named("CN=ann,O=acme"), named("CN=bob,O=acme"));
        let all = [Right::See, Right::Operate, Right::ReadAll];
        let of = |rights: &Rights, who: Option<&Identity>| all.map(|right| rights.allow(who, right));
        let mut rights = Rights::Given { see: vec![], operate: vec![ann.subject.clone()], read_all: vec![] };
        assert_eq!(of(&rights, Some(&ann)), [true, true, false]);
        assert_eq!(of(&rights, Some(&bob)), [false; 3]);
        assert_eq!(of(&rights, Some(&named(""))), [false; 3]);
        assert_eq!(of(&rights, None), [false; 3]);
        if let Rights::Given { see, .. } = &mut rights {
            see.push(ANYBODY.into());
        }
        assert_eq!(of(&rights, None), [true, false, false]);
        assert_eq!(of(&Rights::ByToken { certified: true }, None), [false; 3]);
        assert_eq!(of(&Rights::ByToken { certified: true }, Some(&bob)), [true, false, false]);
        assert_eq!(of(&Rights::ByToken { certified: false }, None), [true, false, false]);
    }
}
