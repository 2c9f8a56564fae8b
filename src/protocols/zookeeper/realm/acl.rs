//! Access control: a connection's authenticated ids, a znode's ACL, and the permission checks.
//!
//! An ACL is stored as the jute vector that clients read. Every command and query carries its
//! connection's ids in a compact encoding, because the realm checks permissions during execution.

mod readers;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use quorate_api::{Meter, Rate};
pub use readers::Readers;

use super::jute::{AclEntry, Reader, Write};
use super::ops::code;

pub mod perm {
    pub const READ: i32 = 1;
    pub const WRITE: i32 = 2;
    pub const CREATE: i32 = 4;
    pub const DELETE: i32 = 8;
    pub const ADMIN: i32 = 16;
    pub const ALL: i32 = 31;
}

/// The authentication scheme of an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Scheme {
    Ip = 1,
    Digest = 2,
    X509 = 3,
    Sasl = 4,
    /// The superuser, who has all permissions.
    Super = 5,
}

impl Scheme {
    fn from_byte(byte: u8) -> Option<Scheme> {
        [Scheme::Ip, Scheme::Digest, Scheme::X509, Scheme::Sasl, Scheme::Super]
            .get(usize::from(byte).checked_sub(1)?)
            .copied()
    }

    pub fn name(self) -> &'static [u8] {
        match self {
            Scheme::Ip => b"ip",
            Scheme::Digest => b"digest",
            Scheme::X509 => b"x509",
            Scheme::Sasl => b"sasl",
            Scheme::Super => b"super",
        }
    }

    /// Whether ids of this scheme count as authenticated. An `auth` entry in an ACL expands to the
    /// connection's ids of such schemes.
    fn is_authenticated(self) -> bool {
        matches!(self, Scheme::Digest | Scheme::X509 | Scheme::Sasl)
    }
}

/// A connection's encoded ids. Each id is a scheme byte, a two-byte length and the text. In a
/// payload, a two-byte total length precedes the ids.
#[derive(Clone, Copy, Debug)]
pub struct AuthIds<'a>(&'a [u8]);

impl<'a> AuthIds<'a> {
    /// Splits the ids off the front of a payload.
    pub fn take(payload: &'a [u8]) -> Option<(AuthIds<'a>, &'a [u8])> {
        let (length, rest) = payload.split_first_chunk::<2>()?;
        let (ids, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        Some((AuthIds(ids), rest))
    }

    pub fn iter(self) -> impl Iterator<Item = (Scheme, &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let (header, tail) = rest.split_first_chunk::<3>()?;
            let (id, tail) =
                tail.split_at_checked(usize::from(u16::from_be_bytes([header[1], header[2]])))?;
            rest = tail;
            Some((Scheme::from_byte(header[0])?, id))
        })
    }
}

/// The maximum total size in bytes of a connection's ids. They are copied into each request.
pub const IDS_MAX: usize = 3072;

/// The ids that a connection has acquired. Ids are never removed.
#[derive(Clone, Debug)]
pub struct AuthIdSet(Vec<u8>);

impl Default for AuthIdSet {
    fn default() -> Self {
        AuthIdSet(vec![0, 0])
    }
}

impl AuthIdSet {
    /// Adds an id. Returns false if that would exceed `IDS_MAX`.
    pub fn add(&mut self, scheme: Scheme, id: &[u8]) -> bool {
        if self.ids().iter().any(|existing| existing == (scheme, id)) {
            return true;
        }
        let total_len = self.0.len() - 2 + 3 + id.len();
        if total_len > IDS_MAX {
            return false;
        }
        self.0.push(scheme as u8);
        self.0.extend_from_slice(&(id.len() as u16).to_be_bytes());
        self.0.extend_from_slice(id);
        self.0[..2].copy_from_slice(&(total_len as u16).to_be_bytes());
        true
    }

    pub fn ids(&self) -> AuthIds<'_> {
        AuthIds(&self.0[2..])
    }

    /// The encoded ids with their total length, as `AuthIds::take` expects them.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The ACL `world:anyone` with all permissions, in wire format.
pub const OPEN: &[u8] = b"\0\0\0\x01\0\0\0\x1f\0\0\0\x05world\0\0\0\x06anyone";

/// The ACL `world:anyone` with only the `READ` permission, in wire format.
pub const READ_ONLY: &[u8] = b"\0\0\0\x01\0\0\0\x01\0\0\0\x05world\0\0\0\x06anyone";

/// The maximum size of an ACL after its `auth` entries are expanded. ACLs stay in memory, and each
/// change of a znode carries its ACL to the edges. The door enforces this limit, and commands in
/// the log are not checked again.
const ACL_BYTES_MAX: usize = 16 << 10;

/// The size of this ACL after its `auth` entries are expanded to `ids`. Returns `None` if it
/// exceeds `ACL_BYTES_MAX`.
pub fn expanded_len(acl: &[u8], ids: AuthIds<'_>) -> Option<usize> {
    let needs_scan = acl != OPEN && acl.len() <= ACL_BYTES_MAX;
    let auth_count = if needs_scan {
        entries(acl).filter(|entry| entry.scheme == Some(b"auth")).count()
    } else {
        0
    };
    Some(acl.len() + auth_count * ids.0.len()).filter(|len| *len <= ACL_BYTES_MAX)
}

/// The entries of a validated ACL.
pub fn entries(acl: &[u8]) -> impl Iterator<Item = AclEntry<'_>> {
    let mut reader = Reader::new(acl);
    let count = reader.count(12).unwrap_or(0);
    (0..count).map_while(move |_| reader.acl().ok())
}

/// Formats an id for an operator. Omits the password hash of the `digest` scheme, because it would
/// allow offline password guessing.
pub fn public_id(scheme: &str, id: &[u8]) -> String {
    let mut id = String::from_utf8_lossy(id).into_owned();
    if scheme == "digest" {
        id.truncate(id.find(':').unwrap_or(id.len()));
    }
    id
}

/// Formats the scheme, the id and the permissions of an ACL entry for an operator.
pub fn describe_entry(entry: AclEntry<'_>) -> [String; 3] {
    const LETTERS: [(i32, char); 5] = [
        (perm::CREATE, 'c'),
        (perm::DELETE, 'd'),
        (perm::READ, 'r'),
        (perm::WRITE, 'w'),
        (perm::ADMIN, 'a'),
    ];

    let scheme = String::from_utf8_lossy(entry.scheme.unwrap_or_default()).into_owned();
    let id = public_id(&scheme, entry.id.unwrap_or_default());
    let granted = LETTERS.iter().filter(|(perm, _)| entry.perms & perm != 0);
    [scheme, id, granted.map(|(_, letter)| letter).collect()]
}

/// Whether this ACL grants `ids` at least one of `perms`.
#[inline]
pub fn allows(acl: &[u8], perms: i32, ids: AuthIds<'_>, meter: &Meter) -> bool {
    // Each entry is compared with each id.
    let entry_cost = Rate::RECORD.cost(1) + Rate::STORE.cost(ids.0.len());
    acl == OPEN || grants(entries(acl).inspect(|_| meter.charge(entry_cost)), perms, ids)
}

/// Like `allows`, for the entries of an ACL.
pub(super) fn grants<'a>(
    entries: impl Iterator<Item = AclEntry<'a>>,
    perms: i32,
    ids: AuthIds<'_>,
) -> bool {
    let mut has_entries = false;
    for entry in entries {
        has_entries = true;
        if entry.perms & perms != 0 && ids_match(&entry, ids) {
            return true;
        }
    }
    !has_entries || ids.iter().any(|(scheme, _)| scheme == Scheme::Super)
}

fn ids_match(entry: &AclEntry<'_>, ids: AuthIds<'_>) -> bool {
    let (Some(scheme), Some(acl_id)) = (entry.scheme, entry.id) else { return false };
    if scheme == b"world" {
        return acl_id == b"anyone";
    }
    ids.iter().any(|(id_scheme, id)| {
        id_scheme.name() == scheme
            && match id_scheme {
                Scheme::Ip => ip_matches(id, acl_id),
                // The SASL user `super` matches every `sasl` entry.
                Scheme::Sasl => id == b"super" || id == acl_id,
                _ => id == acl_id,
            }
    })
}

/// Validates a client's ACL and normalizes it for storage: removes duplicates and expands `auth`
/// entries.
pub(super) fn normalize(
    acl: Option<&[u8]>,
    ids: AuthIds<'_>,
    out: &mut Vec<u8>,
) -> Result<(), i32> {
    out.clear();
    let acl = acl.ok_or(code::INVALID_ACL)?;
    if acl == OPEN {
        out.extend_from_slice(OPEN);
        return Ok(());
    }
    let mut count = 0;
    out.put_i32(0);
    let mut seen_entries = BTreeSet::new();
    for entry in entries(acl) {
        if !seen_entries.insert(entry) {
            continue;
        }
        let scheme = entry.scheme.ok_or(code::INVALID_ACL)?;
        if scheme == b"auth" {
            let start_count = count;
            for (id_scheme, id) in ids.iter().filter(|(id_scheme, _)| id_scheme.is_authenticated())
            {
                write_entry(out, entry.perms, id_scheme.name(), id);
                count += 1;
            }
            if count == start_count {
                return Err(code::INVALID_ACL);
            }
            continue;
        }
        let Some(id) = entry.id else {
            // ZooKeeper returns a marshalling error for a null id of a known scheme.
            let is_known_scheme = matches!(scheme, b"world" | b"digest" | b"ip");
            return Err(if is_known_scheme { code::MARSHALLING_ERROR } else { code::INVALID_ACL });
        };
        let is_sasl_principal = scheme == b"sasl" && is_principal(id);
        if !is_sasl_principal && !is_valid(scheme, id) {
            return Err(code::INVALID_ACL);
        }
        write_entry(out, entry.perms, scheme, id);
        count += 1;
    }
    if count == 0 {
        return Err(code::INVALID_ACL);
    }
    out[..4].copy_from_slice(&i32::to_be_bytes(count));
    Ok(())
}

/// Appends an ACL with the password hashes in its `digest` ids replaced by `x`. Clients without the
/// `ADMIN` permission see this form.
pub fn write_masked(acl: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&acl[..4]);
    for entry in entries(acl) {
        let scheme = entry.scheme.unwrap_or_default();
        let id = entry.id.unwrap_or_default();
        match id.iter().position(|&b| b == b':') {
            Some(colon) if scheme == b"digest" => {
                write_entry(out, entry.perms, scheme, &[&id[..colon], b":x"].concat())
            }
            _ => write_entry(out, entry.perms, scheme, id),
        }
    }
}

/// The maximum number of bytes of a path that `append_denied_path` records.
const DENIED_PATH_BYTES_MAX: usize = 256;

/// Appends a trailer to a reply: the path to which access was denied, its two-byte length, and a
/// zero byte. The door logs the path and removes the trailer before it responds.
pub fn append_denied_path(path: &[u8], reply: &mut Vec<u8>) {
    let path = &path[..path.len().min(DENIED_PATH_BYTES_MAX)];
    reply.extend_from_slice(path);
    reply.extend_from_slice(&(path.len() as u16).to_be_bytes());
    reply.push(0);
}

/// Splits off the trailer written by `append_denied_path`, if any. Use this only on replies that
/// end with a nonzero error code or with a multi's end marker. Without a trailer, such a reply
/// never ends in a zero byte.
pub fn split_denied_path(reply: &[u8]) -> (&[u8], Option<&[u8]>) {
    let parts = reply.split_last_chunk::<3>().and_then(|(rest, end)| match end {
        [high, low, 0] => rest
            .split_at_checked(rest.len().checked_sub(usize::from(*high) << 8 | usize::from(*low))?),
        _ => None,
    });
    parts.map_or((reply, None), |(reply, path)| (reply, Some(path)))
}

fn write_entry(out: &mut Vec<u8>, perms: i32, scheme: &[u8], id: &[u8]) {
    out.put_i32(perms);
    out.put_bytes(scheme);
    out.put_bytes(id);
}

fn is_valid(scheme: &[u8], id: &[u8]) -> bool {
    match scheme {
        b"world" => id == b"anyone",
        b"digest" => {
            // A digest id must have exactly two colon-separated parts, ignoring trailing colons.
            let end = id.iter().rposition(|&b| b != b':').map_or(0, |index| index + 1);
            id[..end].iter().filter(|&&b| b == b':').count() == 1
        }
        b"ip" => parse_network(id).is_some(),
        b"x509" => id.contains(&b'='),
        _ => false,
    }
}

/// Whether `id` has the form `NAME` or `NAME[/HOST]@REALM`.
fn is_principal(id: &[u8]) -> bool {
    let mut parts = id.split(|&b| b == b'@');
    let name = parts.next().unwrap_or_default();
    let realm = parts.next();
    realm.is_none_or(|realm| {
        !realm.contains(&b'/') && name.iter().filter(|&&b| b == b'/').count() < 2
    }) && parts.next().is_none()
}

fn split_cidr(expression: &[u8]) -> (&[u8], Option<&[u8]>) {
    match expression.iter().position(|&b| b == b'/') {
        Some(index) => (&expression[..index], Some(&expression[index + 1..])),
        None => (expression, None),
    }
}

fn parse_prefix_len(bits: &[u8], address_bytes: usize) -> Option<usize> {
    let bits = std::str::from_utf8(bits).ok()?.parse::<usize>().ok()?;
    (bits <= address_bytes * 8).then_some(bits)
}

fn parse_ip(text: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(text).ok()?;
    if text.contains(':') {
        return text.parse::<Ipv6Addr>().ok().map(|ip| ip.octets().to_vec());
    }
    text.parse::<Ipv4Addr>().ok().map(|ip| ip.octets().to_vec())
}

/// Parses `ADDRESS[/BITS]`. Returns the address and the length of the network's prefix in bits.
fn parse_network(expression: &[u8]) -> Option<(Vec<u8>, usize)> {
    let (address, bits) = split_cidr(expression);
    let address = parse_ip(address)?;
    let bits =
        bits.map_or(Some(address.len() * 8), |bits| parse_prefix_len(bits, address.len()))?;
    Some((address, bits))
}

fn ip_matches(id: &[u8], expression: &[u8]) -> bool {
    let (Some((network, bits)), Some(client_ip)) = (parse_network(expression), parse_ip(id)) else {
        return false;
    };
    network.len() == client_ip.len()
        && (0..bits).all(|bit| (network[bit / 8] ^ client_ip[bit / 8]) & (0x80 >> (bit % 8)) == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_acl(entries: &[(i32, &str, &str)]) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_i32(entries.len() as i32);
        entries.iter().for_each(|(perms, scheme, id)| {
            write_entry(&mut out, *perms, scheme.as_bytes(), id.as_bytes())
        });
        out
    }

    fn id_set(ids: &[(Scheme, &str)]) -> AuthIdSet {
        let mut set = AuthIdSet::default();
        ids.iter().for_each(|(scheme, id)| assert!(set.add(*scheme, id.as_bytes())));
        set
    }

    fn allows(acl: &[u8], perms: i32, ids: AuthIds<'_>) -> bool {
        super::allows(acl, perms, ids, &Meter::unlimited())
    }

    fn normalize_entries(entries: &[(i32, &str, &str)], ids: &AuthIdSet) -> Result<Vec<u8>, i32> {
        let mut out = Vec::new();
        normalize(Some(&encode_acl(entries)), ids.ids(), &mut out).map(|()| out)
    }

    #[test]
    fn the_open_acl_matches_the_encoding_of_clients() {
        assert_eq!(encode_acl(&[(perm::ALL, "world", "anyone")]), OPEN);
        assert_eq!(encode_acl(&[(perm::READ, "world", "anyone")]), READ_ONLY);
    }

    #[test]
    fn auth_scheme_expands_to_connection_ids() {
        let ids =
            id_set(&[(Scheme::Ip, "10.0.0.1"), (Scheme::Digest, "a:1"), (Scheme::Digest, "b:2")]);
        let expanded_acl = encode_acl(&[(3, "digest", "a:1"), (3, "digest", "b:2")]);
        assert_eq!(normalize_entries(&[(3, "auth", "x")], &ids), Ok(expanded_acl));
        assert_eq!(
            normalize_entries(&[(3, "auth", "")], &id_set(&[(Scheme::Ip, "10.0.0.1")])),
            Err(code::INVALID_ACL)
        );
    }

    #[test]
    fn invalid_acls_are_rejected_and_duplicates_dropped() {
        let no_ids = id_set(&[]);
        for (scheme, ids) in [
            ("world", &["all"][..]),
            ("digest", &["nocolon", "a:b:c", "a:"]),
            ("ip", &["1.2.3", "1.2.3.4/33"]),
            ("super", &[""]),
            ("nosuch", &["x"]),
            ("sasl", &["a@b@c", "a/b/c@d"]),
        ] {
            for &id in ids {
                assert_eq!(
                    normalize_entries(&[(1, scheme, id)], &no_ids),
                    Err(code::INVALID_ACL),
                    "{scheme}:{id}"
                );
            }
        }
        assert_eq!(normalize_entries(&[], &no_ids), Err(code::INVALID_ACL));
        assert_eq!(normalize(None, no_ids.ids(), &mut Vec::new()), Err(code::INVALID_ACL));
        let duplicate_entries = [(31, "world", "anyone"), (31, "world", "anyone")];
        assert_eq!(normalize_entries(&duplicate_entries, &no_ids).unwrap(), OPEN);
    }

    #[test]
    fn sasl_acls_match_principals() {
        let sasl_acl = encode_acl(&[(1, "sasl", "bob"), (3, "sasl", "zk/host@REALM")]);
        let no_ids = id_set(&[]);
        assert_eq!(normalize(Some(&sasl_acl), no_ids.ids(), &mut Vec::new()), Ok(()));
        assert!(allows(&sasl_acl, perm::READ, id_set(&[(Scheme::Sasl, "bob")]).ids()));
        assert!(!allows(&sasl_acl, perm::READ, id_set(&[(Scheme::Sasl, "eve")]).ids()));
        assert!(allows(&sasl_acl, perm::READ, id_set(&[(Scheme::Sasl, "super")]).ids()));
        assert!(!allows(
            &encode_acl(&[(1, "digest", "a:b")]),
            perm::READ,
            id_set(&[(Scheme::Sasl, "super")]).ids()
        ));
    }

    #[test]
    fn acl_grants_only_matching_permissions() {
        let anonymous_ids = id_set(&[(Scheme::Ip, "10.1.2.3")]);
        assert!(allows(OPEN, perm::ADMIN, anonymous_ids.ids()));
        assert!(allows(READ_ONLY, perm::READ | perm::ADMIN, anonymous_ids.ids()));
        assert!(!allows(READ_ONLY, perm::WRITE, anonymous_ids.ids()));
        let network_acl = encode_acl(&[(perm::WRITE, "ip", "10.1.0.0/16")]);
        assert!(allows(&network_acl, perm::WRITE, anonymous_ids.ids()));
        assert!(!allows(&network_acl, perm::WRITE, id_set(&[(Scheme::Ip, "10.2.0.1")]).ids()));
        let digest_acl = encode_acl(&[(perm::ALL, "digest", "u:h")]);
        assert!(allows(&digest_acl, perm::READ, id_set(&[(Scheme::Digest, "u:h")]).ids()));
        assert!(!allows(&digest_acl, perm::READ, id_set(&[(Scheme::Sasl, "u:h")]).ids()));
        assert!(allows(&digest_acl, perm::READ, id_set(&[(Scheme::Super, "")]).ids()));
    }

    #[test]
    fn hashes_are_masked() {
        let mut out = Vec::new();
        write_masked(&encode_acl(&[(1, "digest", "u:hash"), (2, "ip", "1.2.3.4")]), &mut out);
        assert_eq!(out, encode_acl(&[(1, "digest", "u:x"), (2, "ip", "1.2.3.4")]));
    }
}
