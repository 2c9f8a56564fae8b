//! The fuzz targets that pass their input to one decoder, without a node. The decoder must not
//! panic, and the result must have the properties that the decoder's check asserts.
//!
//! The first byte of an input selects the decoder, the second is an argument for its check, and the
//! rest is the data.

mod consul;
mod etcd;
mod wal;

use quorate_base::Rng;

pub struct Decoder {
    /// Generates valid data, and usually damages it.
    generate: fn(&mut Rng) -> Vec<u8>,
    /// Takes the argument and the data. Panics on a defect, and otherwise returns whether the
    /// decoder has accepted the data.
    check: fn(u8, &[u8]) -> bool,
}

// The corpus stores indexes into these lists, so add new decoders at the end.
pub const WAL: &[Decoder] = &[
    Decoder { generate: wal::generate_batch, check: wal::check_batch },
    Decoder { generate: wal::generate_batch_header, check: wal::check_batch_header },
    Decoder { generate: wal::generate_frame, check: wal::check_frame },
    Decoder { generate: wal::generate_superblock, check: wal::check_superblock },
    Decoder { generate: wal::generate_trailer, check: wal::check_trailer },
    Decoder { generate: wal::generate_membership, check: wal::check_membership },
];
pub const PARSERS: &[Decoder] = &[
    Decoder { generate: etcd::generate_headers, check: etcd::check_headers },
    Decoder { generate: etcd::generate_json, check: etcd::check_json },
    Decoder { generate: consul::generate_requests, check: consul::check_requests },
    Decoder { generate: consul::generate_filter, check: consul::check_filter },
    Decoder { generate: consul::generate_rules, check: consul::check_rules },
    Decoder { generate: consul::generate_archive, check: consul::check_archive },
    Decoder { generate: consul::generate_tar, check: consul::check_tar },
];

/// Runs one input. Returns whether its decoder has accepted it.
pub fn run(decoders: &[Decoder], input: &[u8]) -> bool {
    let [index, argument, data @ ..] = input else { return false };
    (decoders[usize::from(*index) % decoders.len()].check)(*argument, data)
}

/// Changes the argument or the data of the input, or generates a new input.
pub fn mutate(
    decoders: &[Decoder],
    input: &[u8],
    rng: &mut Rng,
    mutate_bytes: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    let index = rng.below(decoders.len() as u64) as usize;
    let Some((prefix, data)) = input.split_at_checked(2) else {
        return generate(decoders, index, rng);
    };

    let mut prefix = prefix.to_vec();
    let mut data = data.to_vec();
    match rng.below(8) {
        0 => return generate(decoders, index, rng),
        1 => prefix[1] = rng.next_u64() as u8,
        2 | 3 => corrupt(rng, &mut data),
        _ => mutate_bytes(&mut data),
    }
    [prefix, data].concat()
}

fn generate(decoders: &[Decoder], index: usize, rng: &mut Rng) -> Vec<u8> {
    let argument = rng.next_u64() as u8;
    [vec![index as u8, argument], (decoders[index].generate)(rng)].concat()
}

/// Corrupts `bytes` in the ways that disks and networks do, or sometimes leaves them unchanged.
fn corrupt(rng: &mut Rng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.below(4) {
        let offset = rng.below(bytes.len().max(1) as u64) as usize;
        match rng.below(6) {
            _ if bytes.is_empty() => {}
            0 => bytes[offset] ^= 1 << rng.below(8),
            1 => bytes[offset] = *rng.pick(&[0, 1, 0x7f, 0x80, 0xff]),
            2 => bytes.truncate(offset),
            3 => bytes[offset..].iter_mut().take(512).for_each(|byte| *byte = 0),
            4 => {
                let source = rng.below(bytes.len() as u64) as usize;
                let len = (bytes.len() - offset.max(source)).min(rng.below(600) as usize);
                bytes.copy_within(source..source + len, offset);
            }
            _ => (0..rng.below(20)).for_each(|_| bytes.push(rng.next_u64() as u8)),
        }
    }
}

/// Returns a random number, biased towards boundary values: near zero, near the maximum, or near a
/// power of two.
fn edge_case_u64(rng: &mut Rng) -> u64 {
    match rng.below(4) {
        0 => rng.below(10),
        1 => u64::MAX - rng.below(10),
        2 => (1u64 << rng.below(64)).wrapping_add(rng.below(3)).wrapping_sub(1),
        _ => rng.next_u64(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_decoders_survive_damaged_data() {
        run_generated_inputs(100);
    }

    #[test]
    #[ignore = "extended: runs more inputs"]
    fn the_decoders_survive_much_damaged_data() {
        run_generated_inputs(5_000);
    }

    fn run_generated_inputs(count: usize) {
        for (target, decoders) in [("wal", WAL), ("parsers", PARSERS)] {
            for index in 0..decoders.len() {
                let is_accepted = |seed: &usize| {
                    let input = generate(decoders, index, &mut Rng::new(*seed as u64));
                    std::panic::catch_unwind(|| run(decoders, &input))
                        .unwrap_or_else(|_| panic!("decoder {index} of {target}, seed {seed}"))
                };
                let accepted_count = (0..count).filter(is_accepted).count();
                assert!(
                    (1..count).contains(&accepted_count),
                    "decoder {index} of {target} accepts all inputs or none, so its check is \
                     ineffective"
                );
            }
        }
    }
}
