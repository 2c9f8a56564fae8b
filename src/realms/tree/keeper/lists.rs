//! Keeper's listings: children by lifetime, children with their Stats and data, and all descendants.

use super::super::acl::{Ids, perm};
use super::super::apply::ACL_BYTES_PER_VISIT;
use super::super::jute::{self, Reader, Stat, Write};
use super::super::node::{Kind, Node};
use super::super::ops::{Watched, code, op};
use super::super::{Tree, paths};
use crate::{BYTES_PER_VISIT, Resume};

/// A request for a listing. `getChildren2` is the simplest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listing<'a> {
    pub op: i32,
    pub of: Watched<'a>,
    /// Lists only ephemeral znodes, or only the others.
    ephemeral: Option<bool>,
    with_stats: bool,
    with_data: bool,
    limit: u32,
}

/// What one scan of the znodes writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Column {
    Names,
    Paths,
    Stats,
    Data,
}

impl<'a> Listing<'a> {
    pub fn read(op: i32, reader: &mut Reader<'a>) -> jute::Result<Listing<'a>> {
        let of = Watched { path: reader.bytes()?, watch: op != op::LIST_RECURSIVE && reader.bool()? };
        let mut listing =
            Listing { op, of, ephemeral: None, with_stats: false, with_data: false, limit: u32::MAX };
        if matches!(op, op::FILTERED_LIST | op::LIST_WITH_DATA) {
            listing.ephemeral = match reader.byte()? {
                1 => Some(false),
                2 => Some(true),
                _ => None,
            };
        }
        match op {
            op::LIST_WITH_DATA => (listing.with_stats, listing.with_data) = (reader.bool()?, reader.bool()?),
            op::LIST_RECURSIVE => listing.limit = reader.i32()? as u32,
            _ => {}
        }
        Ok(listing)
    }

    /// Steps over the body of a successful answer.
    pub fn skip_answer(&self, answer: &mut Reader<'_>) -> jute::Result<()> {
        answer.string_vector()?;
        if self.op != op::LIST_RECURSIVE {
            Stat::read(answer)?;
        }
        if self.op == op::LIST_WITH_DATA {
            (0..answer.count(1)?).try_for_each(|_| Stat::read(answer).map(drop))?;
            answer.string_vector()?;
        }
        Ok(())
    }

    /// The scans that make up the answer: each with its column, and the prefix of its keys unless the column is empty.
    fn scans(&self, path: &[u8]) -> Vec<(Column, Option<Vec<u8>>)> {
        if self.op == op::LIST_RECURSIVE {
            return paths::descendants_starts(path)
                .into_iter()
                .map(|start| (Column::Paths, Some(start)))
                .collect();
        }
        let all = [(Column::Names, true), (Column::Stats, self.with_stats), (Column::Data, self.with_data)];
        let all = all.into_iter().take(if self.op == op::LIST_WITH_DATA { 3 } else { 1 });
        all.map(|(column, is_wanted)| (column, is_wanted.then(|| paths::children_start(path)))).collect()
    }

    /// Whether the answer says more than the names of the children, which their parent's ACL covers.
    fn needs_their_acls(&self) -> bool {
        self.ephemeral.is_some() || self.with_stats || self.with_data || self.op == op::LIST_RECURSIVE
    }
}

impl Tree {
    pub(super) fn cost_of_acl(&self, node: Node<'_>) -> usize {
        self.store.acl_list(node.acl()).len() / ACL_BYTES_PER_VISIT
    }

    /// Appends the answer to a listing. Returns false if it needs another turn. In `place`, `bytes` is the offset of the current
    /// vector in the answer, and `count` its length so far.
    pub(in super::super) fn list(
        &self,
        listing: &Listing<'_>,
        ids: Ids<'_>,
        place: &mut Resume,
        visits: &mut usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, i32> {
        let path = listing.of.path.ok_or(code::MARSHALLING_ERROR)?;
        let top = self.readable(path, perm::READ, ids)?;
        let (mut key, mut found, mut verdict) = (Vec::new(), Vec::new(), Ok(()));
        let is_full = |place: &Resume| place.count == u64::from(listing.limit);
        for (column, start) in listing.scans(path).into_iter().skip(place.pass) {
            // All paths form one vector.
            if place.key.is_empty() && (column != Column::Paths || place.pass == 0) {
                (place.bytes, place.count) = ((out.len() - place.start) as u64, 0);
                out.put_i32(0);
            }
            let mut put = |place: &mut Resume, name: &[u8], node: Node<'_>| {
                let before = out.len();
                let is_ephemeral = matches!(node.kind(), Kind::Ephemeral { .. });
                if listing.ephemeral.is_none_or(|wanted| wanted == is_ephemeral) {
                    place.count += 1;
                    match column {
                        Column::Names => out.put_bytes(paths::split(name).1),
                        Column::Paths => out.put_bytes(name),
                        Column::Stats => node.stat().write(out),
                        Column::Data => out.put_bytes(node.data().unwrap_or_default()),
                    }
                }
                (out.len() - before) / BYTES_PER_VISIT
            };
            let is_through = start.is_none_or(|start| {
                self.store.visit(&start, place, visits, |place, at, node| {
                    if verdict.is_ok() && !is_full(place) && listing.needs_their_acls() {
                        verdict = self.allow(node.acl(), perm::READ, ids);
                    }
                    if verdict.is_err() || is_full(place) {
                        return 0;
                    }
                    at.copy_to(&mut key);
                    paths::path_of(&key, &mut found);
                    put(place, &found, node) + self.cost_of_acl(node)
                })
            });
            verdict?;
            let at = place.start + place.bytes as usize;
            out[at..at + 4].copy_from_slice(&(place.count as i32).to_be_bytes());
            if is_full(place) {
                break;
            }
            if !is_through {
                return Ok(false);
            }
            if column == Column::Names {
                top.stat().write(out);
            }
            place.pass += 1;
        }
        Ok(true)
    }
}
