//! Converts the credentials in an auth packet to the ids against which ACLs are checked.

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::realm::acl::{AuthIdSet, Scheme};

/// The result of an auth packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthResult {
    Accepted,
    /// The client is now the superuser.
    Superuser,
    /// The client sent the superuser's name with a wrong password. The credentials are accepted
    /// like those of any other user, and grant no special permissions.
    WrongSuperPassword,
    /// Authentication failed, and the connection must be closed.
    Rejected,
}

/// Checks an auth packet's scheme and credentials, and adds the resulting ids to `ids`. `address`
/// is the client's IP address, and `super_digest` is the superuser's `user:hash`.
pub fn authenticate(
    scheme: &[u8],
    credentials: &[u8],
    address: &[u8],
    super_digest: Option<&str>,
    ids: &mut AuthIdSet,
) -> AuthResult {
    let (is_added, result) = match scheme {
        b"digest" => {
            let digest = digest(credentials);
            let super_id = super_digest.unwrap_or_default().as_bytes();
            let user_prefix_len =
                |digest: &[u8]| digest.iter().position(|&b| b == b':').map_or(0, |colon| colon + 1);
            let result = match constant_time_eq(super_id, &digest) {
                true => AuthResult::Superuser,
                false
                    if super_id.get(..user_prefix_len(super_id))
                        == digest.get(..user_prefix_len(&digest)) =>
                {
                    AuthResult::WrongSuperPassword
                }
                false => AuthResult::Accepted,
            };
            let is_added = (result != AuthResult::Superuser || ids.add(Scheme::Super, b""))
                && ids.add(Scheme::Digest, &digest);
            (is_added, result)
        }
        b"ip" => (ids.add(Scheme::Ip, address), AuthResult::Accepted),
        _ => (false, AuthResult::Rejected),
    };
    if is_added { result } else { AuthResult::Rejected }
}

/// Converts `user:password` to `user:base64(SHA-1(user:password))`.
pub fn digest(credentials: &[u8]) -> Vec<u8> {
    let hash = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, credentials);
    [user_name(credentials), b":", BASE64_STANDARD.encode(hash).as_bytes()].concat()
}

/// The user name in `user:password` or `user:hash`.
pub fn user_name(id: &[u8]) -> &[u8] {
    id.split(|&byte| byte == b':').next().unwrap_or_default()
}

pub fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |diff, (a, b)| diff | (a ^ b)) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_match_zookeeper() {
        assert_eq!(digest(b"super:test"), b"super:D/InIHSb7yEEbrWz8b9l71RjZJU=");
        assert_eq!(digest(b"user:password"), b"user:tpUq/4Pn5A64fVZyQ0gOJ8ZWqkY=");
    }

    #[test]
    fn only_the_right_password_authenticates_the_super_user() {
        let super_digest = Some("super:D/InIHSb7yEEbrWz8b9l71RjZJU=");
        let mut ids = AuthIdSet::default();
        assert_eq!(
            authenticate(b"digest", b"super:no", b"", super_digest, &mut ids),
            AuthResult::WrongSuperPassword
        );
        assert_eq!(
            authenticate(b"digest", b"superb:no", b"", super_digest, &mut ids),
            AuthResult::Accepted
        );
        assert_eq!(authenticate(b"digest", b":no", b"", None, &mut ids), AuthResult::Accepted);
        assert!(ids.ids().iter().all(|(scheme, _)| scheme != Scheme::Super));
        assert_eq!(
            authenticate(b"digest", b"super:test", b"", super_digest, &mut ids),
            AuthResult::Superuser
        );
        assert!(ids.ids().iter().any(|(scheme, _)| scheme == Scheme::Super));
        assert_eq!(authenticate(b"sasl", b"", b"", super_digest, &mut ids), AuthResult::Rejected);
    }
}
