//! An index of the clients that may read a znode.

use quorate_api::{Meter, Rate};

use super::{AuthIds, Scheme, entries, parse_ip, parse_network, perm};

/// The length of an IP address in bytes, and its value.
type Address = (usize, u128);

/// Gives the same answers as `acl::allows` for `perm::READ`. An answer takes a few binary searches
/// instead of a scan of the ACL, which pays off if an event has many watchers.
#[derive(Debug, Default)]
pub struct Readers {
    is_public: bool,
    /// Sorted.
    names: Vec<(Scheme, Box<[u8]>)>,
    /// The first and the last address of each network. They are sorted, and do not overlap.
    networks: Vec<(Address, Address)>,
}

impl Readers {
    pub fn new(acl: &[u8], meter: &Meter) -> Readers {
        let mut readers =
            Readers { is_public: entries(acl).next().is_none(), ..Readers::default() };
        meter.charge_each(Rate::PARSE, acl.len());

        for entry in entries(acl).filter(|entry| entry.perms & perm::READ != 0) {
            meter.charge_each(Rate::RECORD, 2);
            if let (Some(scheme), Some(id)) = (entry.scheme, entry.id) {
                readers.add(scheme, id);
            }
        }

        readers.names.sort_unstable();
        readers.networks.sort_unstable();
        readers.networks.dedup_by(|(first, last), (_, earlier_last)| {
            let overlaps = first <= earlier_last;
            if overlaps {
                *earlier_last = (*last).max(*earlier_last);
            }
            overlaps
        });
        readers
    }

    fn add(&mut self, scheme: &[u8], id: &[u8]) {
        match scheme {
            b"world" => self.is_public |= id == b"anyone",
            b"ip" => self.networks.extend(address_range(id)),
            b"digest" => self.names.push((Scheme::Digest, id.into())),
            b"x509" => self.names.push((Scheme::X509, id.into())),
            b"sasl" => self.names.push((Scheme::Sasl, id.into())),
            _ => {}
        }
    }

    pub fn contains(&self, ids: AuthIds<'_>, meter: &Meter) -> bool {
        self.is_public
            || ids.iter().any(|(scheme, id)| {
                meter.charge_each(Rate::RECORD, 1);
                self.contains_id(scheme, id)
            })
    }

    fn contains_id(&self, scheme: Scheme, id: &[u8]) -> bool {
        match scheme {
            Scheme::Super => true,
            Scheme::Ip => parse_ip(id).is_some_and(|ip| self.contains_address(to_address(&ip))),
            // The SASL user `super` matches every `sasl` entry, and those entries sort last.
            Scheme::Sasl if id == b"super" => {
                self.names.last().is_some_and(|(scheme, _)| *scheme == Scheme::Sasl)
            }
            _ => self.names.binary_search_by(|name| (name.0, &*name.1).cmp(&(scheme, id))).is_ok(),
        }
    }

    fn contains_address(&self, address: Address) -> bool {
        let index = self.networks.partition_point(|(_, last)| *last < address);
        self.networks.get(index).is_some_and(|(first, _)| *first <= address)
    }

    /// The memory that the index owns.
    pub fn heap_bytes(&self) -> usize {
        let name_bytes: usize = self.names.iter().map(|(_, name)| name.len()).sum();
        name_bytes
            + self.names.capacity() * size_of::<(Scheme, Box<[u8]>)>()
            + self.networks.capacity() * size_of::<(Address, Address)>()
    }
}

fn to_address(ip: &[u8]) -> Address {
    (ip.len(), ip.iter().fold(0, |value, byte| value << 8 | u128::from(*byte)))
}

fn address_range(expression: &[u8]) -> Option<(Address, Address)> {
    let (ip, prefix_bits) = parse_network(expression)?;
    let (len, value) = to_address(&ip);
    let host_bits = (8 * len - prefix_bits) as u32;
    let host_mask = 1u128.checked_shl(host_bits).map_or(u128::MAX, |bit| bit - 1);
    Some(((len, value & !host_mask), (len, value | host_mask)))
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::super::{AuthIdSet, allows, write_entry};
    use super::*;

    #[test]
    fn the_index_agrees_with_a_scan_of_the_acl() {
        let networks = ["10.0.0.0/8", "10.1.2.3", "10.1.0.9/16", "0.0.0.0/0", "::/0", "::2/127"];
        let addresses = ["10.1.2.3", "10.1.9.9", "10.2.0.0", "11.0.0.0", "::1", "::3"];
        let names = ["a", "b", "super", "anyone"];
        let schemes = [Scheme::Ip, Scheme::Ip, Scheme::Digest, Scheme::X509, Scheme::Sasl];
        let meter = Meter::unlimited();
        let mut rng = Rng::new(1);

        for _ in 0..5000 {
            let entry_count = rng.below(6) as i32;
            let mut acl = entry_count.to_be_bytes().to_vec();
            for _ in 0..entry_count {
                let scheme = *rng.pick(&["ip", "ip", "digest", "x509", "sasl", "world"]);
                let id = *rng.pick(if scheme == "ip" { &networks[..] } else { &names[..] });
                write_entry(&mut acl, rng.below(4) as i32, scheme.as_bytes(), id.as_bytes());
            }

            let mut ids = AuthIdSet::default();
            for _ in 0..2 {
                let scheme = if rng.chance(0.02) { Scheme::Super } else { *rng.pick(&schemes) };
                let id = *rng.pick(if scheme == Scheme::Ip { &addresses[..] } else { &names[..] });
                ids.add(scheme, id.as_bytes());
            }

            assert_eq!(
                Readers::new(&acl, &meter).contains(ids.ids(), &meter),
                allows(&acl, perm::READ, ids.ids(), &meter),
                "{acl:?} {ids:?}"
            );
        }
    }
}
