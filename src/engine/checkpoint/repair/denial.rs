//! The responses of a member that has no intact copy of the requested records.

pub enum Denial<'a> {
    /// The member's copy is damaged too. The bytes are empty unless that copy had exactly the
    /// requested records.
    Damaged(&'a [u8]),
    /// The member has other records. It can bring its state up to this log index without help.
    OtherVersion(u64),
}

impl Denial<'_> {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Denial::Damaged(bytes) => [&[0], *bytes].concat(),
            Denial::OtherVersion(index) => [&[1], &index.to_le_bytes()[..]].concat(),
        }
    }

    pub fn decode(bytes: &[u8]) -> Denial<'_> {
        match bytes {
            [0, bytes @ ..] => Denial::Damaged(bytes),
            [1, index @ ..] => {
                Denial::OtherVersion(index.try_into().map_or(u64::MAX, u64::from_le_bytes))
            }
            _ => Denial::OtherVersion(u64::MAX),
        }
    }
}

/// Guesses the original of several damaged copies of equal length by a vote on each byte. The
/// caller must verify the guesses. The second one distrusts zeros, because several copies may have
/// lost the same sector.
pub fn merge(copies: &[&[u8]]) -> impl Iterator<Item = Vec<u8>> {
    let rules = [true, false].into_iter().filter(|_| copies.len() > 1);
    rules.map(move |trusts_zeros| {
        let mut merged = copies[0].to_vec();
        for (chunk, start) in merged.chunks_mut(64).zip((0..).step_by(64)) {
            if copies.iter().all(|copy| copy[start..].starts_with(chunk)) {
                continue;
            }

            for (byte, position) in chunk.iter_mut().zip(start..) {
                *byte = vote(copies, position, trusts_zeros);
            }
        }
        merged
    })
}

/// The byte that most copies have at `position`.
fn vote(copies: &[&[u8]], position: usize, trusts_zeros: bool) -> u8 {
    let bytes = copies.iter().map(|copy| copy[position]).filter(|byte| trusts_zeros || *byte != 0);
    let vote_count = |byte: &u8| bytes.clone().filter(|other| other == byte).count();
    bytes.clone().max_by_key(vote_count).unwrap_or(0)
}
