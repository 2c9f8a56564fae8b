//! Limits the JSON nesting depth of registrations. The JSON parser accepts only 127 levels, and
//! both the agent's state file and the servers' responses nest a registration a few levels deeper.

use crate::door::error::{ApiError, bad_request};

const REGISTRATION_DEPTH_MAX: usize = 64;
const PARSER_DEPTH_MAX: usize = 120;

/// Pairs each byte with its nesting depth.
fn with_depths(json: &[u8]) -> impl Iterator<Item = (u8, usize)> {
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut is_escaped = false;
    json.iter().map(move |&byte| {
        let previous_depth = depth;
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => in_string = !in_string,
            _ if in_string => is_escaped = byte == b'\\',
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        (byte, depth.max(previous_depth))
    })
}

pub fn check_depth(registration: &[u8]) -> Result<(), ApiError> {
    if with_depths(registration).any(|(_, depth)| depth > REGISTRATION_DEPTH_MAX) {
        return Err(bad_request(format!(
            "a registration may have {REGISTRATION_DEPTH_MAX} levels of nested JSON"
        )));
    }
    Ok(())
}

/// Replaces values that are nested too deeply for the parser with `null`. The catalog and state
/// files written by release 0.3.0 may contain such values.
pub fn without_deep_values(json: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(json.len());
    let mut previous_depth = 0;
    for (byte, depth) in with_depths(json) {
        if depth <= PARSER_DEPTH_MAX {
            out.push(byte);
        } else if previous_depth <= PARSER_DEPTH_MAX {
            out.extend_from_slice(b"null");
        }
        previous_depth = depth;
    }
    out
}
