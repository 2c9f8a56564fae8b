//! Limits the nesting of registrations. The JSON parser accepts 127 levels, and an agent's file and the servers' listings add a few
//! to those of a registration.

use crate::refusal::Refused;

const REGISTRATION_MAX: usize = 64;
const PARSER_MAX: usize = 120;

/// Pairs each byte with the number of arrays and objects that it belongs to.
fn depths(json: &[u8]) -> impl Iterator<Item = (u8, usize)> {
    let (mut depth, mut in_string, mut is_escaped) = (0_usize, false, false);
    json.iter().map(move |&byte| {
        let before = depth;
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => in_string = !in_string,
            _ if in_string => is_escaped = byte == b'\\',
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        (byte, depth.max(before))
    })
}

pub fn check_depth(registration: &[u8]) -> Result<(), Refused> {
    match depths(registration).all(|(_, depth)| depth <= REGISTRATION_MAX) {
        true => Ok(()),
        false => Err(Refused::new(
            400,
            format!("a registration may have {REGISTRATION_MAX} levels of nested JSON"),
        )),
    }
}

/// Replaces the values that are too deep for the parser with `null`. Files of release 0.3.0 and the catalog may contain them.
pub fn without_deep_values(json: &[u8]) -> Vec<u8> {
    let (mut out, mut previous) = (Vec::with_capacity(json.len()), 0);
    for (byte, depth) in depths(json) {
        if depth <= PARSER_MAX {
            out.push(byte);
        } else if previous <= PARSER_MAX {
            out.extend_from_slice(b"null");
        }
        previous = depth;
    }
    out
}
