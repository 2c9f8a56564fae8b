//! Converts the credentials in auth packets to ids.

use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_realms::tree::acl::{OwnIds, Scheme};

/// The result of an auth packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Login {
    Taken,
    /// The client is now the superuser.
    Super,
    /// The superuser's name with a wrong password. It is accepted like any digest, but grants no special permissions.
    WrongSuper,
    /// The connection ends.
    Refused,
}

/// Checks an auth packet's scheme and credentials, and adds the resulting ids to `ids`.
pub fn take(
    scheme: &[u8],
    shown: &[u8],
    address: &[u8],
    super_digest: Option<&str>,
    ids: &mut OwnIds,
) -> Login {
    let (done, login) = match scheme {
        b"digest" => {
            let (digest, known) = (digest(shown), super_digest.unwrap_or_default().as_bytes());
            let user = |digest: &[u8]| digest.iter().position(|&b| b == b':').map_or(0, |colon| colon + 1);
            let login = match same(known, &digest) {
                true => Login::Super,
                false if known.get(..user(known)) == digest.get(..user(&digest)) => Login::WrongSuper,
                false => Login::Taken,
            };
            let done =
                (login != Login::Super || ids.add(Scheme::Super, b"")) && ids.add(Scheme::Digest, &digest);
            (done, login)
        }
        b"ip" => (ids.add(Scheme::Ip, address), Login::Taken),
        _ => (false, Login::Refused),
    };
    if done { login } else { Login::Refused }
}

/// Converts `user:password` to `user:base64(SHA-1(user:password))`.
pub fn digest(shown: &[u8]) -> Vec<u8> {
    let user = shown.split(|&b| b == b':').next().unwrap_or_default();
    [user, b":", BASE64_STANDARD.encode(sha1(shown)).as_bytes()].concat()
}

/// Compares in constant time.
pub fn same(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
}

fn sha1(bytes: &[u8]) -> [u8; 20] {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    digest.as_ref().try_into().expect("SHA-1 gives 20 bytes")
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
        let known = Some("super:D/InIHSb7yEEbrWz8b9l71RjZJU=");
        let mut ids = OwnIds::default();
        assert_eq!(take(b"digest", b"super:no", b"", known, &mut ids), Login::WrongSuper);
        assert_eq!(take(b"digest", b"superb:no", b"", known, &mut ids), Login::Taken);
        assert_eq!(take(b"digest", b":no", b"", None, &mut ids), Login::Taken);
        assert!(ids.ids().iter().all(|(scheme, _)| scheme != Scheme::Super));
        assert_eq!(take(b"digest", b"super:test", b"", known, &mut ids), Login::Super);
        assert!(ids.ids().iter().any(|(scheme, _)| scheme == Scheme::Super));
        assert_eq!(take(b"sasl", b"", b"", known, &mut ids), Login::Refused);
    }
}
