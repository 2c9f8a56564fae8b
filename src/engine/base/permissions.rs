//! Permissions of clients of the admin port.

use super::Identity;

/// A permission that an operator grants to identities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Read the node's status and metrics.
    View,
    /// Change the membership and transfer leadership.
    Operate,
    /// Read the whole state regardless of its ACLs, including user names and password hashes.
    ReadAll,
}

impl Permission {
    /// The configuration key that grants this permission.
    pub fn config_key(self) -> &'static str {
        match self {
            Permission::View => "admin-viewers",
            Permission::Operate => "admin-operators",
            Permission::ReadAll => "admin-readers",
        }
    }
}

impl std::fmt::Display for Permission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Permission::View => "view the status",
            Permission::Operate => "operate",
            Permission::ReadAll => "read all data",
        })
    }
}

/// The wildcard in a list of identities, which matches every client, with or without a certificate.
pub const ANYBODY: &str = "anybody";

/// The access policy of the admin port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permissions {
    /// No permissions are configured. Every client has `View`, and the other permissions need the
    /// node's admin token. If `requires_cert` is set, only clients with a certificate have `View`.
    ByToken { requires_cert: bool },
    /// The certificate subjects that hold each permission.
    Granted { view: Vec<String>, operate: Vec<String>, read_all: Vec<String> },
}

impl Permissions {
    /// Whether the dashboard may make changes with its user's permissions. The operator's `setting`
    /// decides if there is one. Otherwise changes are allowed only if permissions are granted to
    /// identities or client certificates are required.
    pub fn allows_dashboard_writes(&self, setting: Option<bool>) -> bool {
        setting.unwrap_or(*self != Permissions::ByToken { requires_cert: false })
    }

    pub fn is_by_token(&self) -> bool {
        matches!(self, Permissions::ByToken { .. })
    }

    /// Whether `identity` has `permission`. `Operate` and `ReadAll` imply `View`, because neither
    /// is useful without it.
    pub fn allows(&self, identity: Option<&Identity>, permission: Permission) -> bool {
        let (view, operate, read_all) = match self {
            Permissions::ByToken { requires_cert } => {
                return permission == Permission::View && (!requires_cert || identity.is_some());
            }
            Permissions::Granted { view, operate, read_all } => (view, operate, read_all),
        };

        let is_listed = |subjects: &Vec<String>| {
            subjects.iter().any(|subject| {
                subject == ANYBODY || identity.is_some_and(|identity| identity.subject == *subject)
            })
        };

        match permission {
            Permission::View => is_listed(view) || is_listed(operate) || is_listed(read_all),
            Permission::Operate => is_listed(operate),
            Permission::ReadAll => is_listed(read_all),
        }
    }
}

/// Builds an error message that states the missing permission and how to grant it.
pub fn denied_message(
    identity: Option<&Identity>,
    permission: Permission,
    requires_cert: bool,
) -> String {
    let key = permission.config_key();

    match identity {
        Some(Identity { subject, .. }) if !subject.is_empty() => format!(
            "{subject} lacks permission to {permission}; to grant it, set {key} = [{subject:?}] in \
             the configuration of each node (--{key})"
        ),
        _ if requires_cert => format!(
            "a client that presents no certificate with a subject lacks permission to \
             {permission}; present one (--tls-cert) whose subject is listed under {key} in the \
             configuration of each node (--{key})"
        ),
        _ => format!(
            "no client has permission to {permission}; to grant it to all clients of this port, \
             set {key} = [\"{ANYBODY}\"] in the configuration of each node (--{key})"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_applies_only_to_its_grantees() {
        let with_subject =
            |subject: &str| Identity { subject: subject.into(), ..Identity::default() };
        let ann = with_subject("CN=ann,O=acme");
        let bob = with_subject("CN=bob,O=acme");
        let all_permissions = [Permission::View, Permission::Operate, Permission::ReadAll];
        let grants_of = |permissions: &Permissions, identity: Option<&Identity>| {
            all_permissions.map(|permission| permissions.allows(identity, permission))
        };
        let mut permissions = Permissions::Granted {
            view: vec![],
            operate: vec![ann.subject.clone()],
            read_all: vec![],
        };
        assert_eq!(grants_of(&permissions, Some(&ann)), [true, true, false]);
        assert_eq!(grants_of(&permissions, Some(&bob)), [false; 3]);
        assert_eq!(grants_of(&permissions, Some(&with_subject(""))), [false; 3]);
        assert_eq!(grants_of(&permissions, None), [false; 3]);
        if let Permissions::Granted { view, .. } = &mut permissions {
            view.push(ANYBODY.into());
        }
        assert_eq!(grants_of(&permissions, None), [true, false, false]);
        assert_eq!(grants_of(&Permissions::ByToken { requires_cert: true }, None), [false; 3]);
        assert_eq!(
            grants_of(&Permissions::ByToken { requires_cert: true }, Some(&bob)),
            [true, false, false]
        );
        assert_eq!(
            grants_of(&Permissions::ByToken { requires_cert: false }, None),
            [true, false, false]
        );
    }
}
