//! Parses the membership changes that operators request.

use quorate_base::{Incarnation, Member, NodeId, Step};

use super::http::BadRequest;

pub fn parse_id(text: &str) -> Result<NodeId, BadRequest> {
    match text.parse() {
        Ok(id @ 1..) => Ok(NodeId(id)),
        _ => Err("a member's id is 1 to 255".into()),
    }
}

/// Parses `/member/ID?address=A&role=R&incarnation=I`, which adds a member or replaces the member
/// with that id. A new member starts as a learner.
pub fn parse_change<'a>(
    id: &str,
    param: impl Fn(&str) -> Option<&'a str>,
) -> Result<Vec<Step>, BadRequest> {
    let id = parse_id(id)?;
    let is_voter = match param("role") {
        Some("learner") => false,
        Some("voter") | None => true,
        Some(_) => return Err("role: voter or learner".into()),
    };
    let incarnation = match param("incarnation") {
        None => Incarnation::UNKNOWN,
        Some(text) => u64::from_str_radix(text, 16)
            .map(Incarnation)
            .map_err(|_| "incarnation: 16 hexadecimal digits, as `quorate format` printed them")?,
    };

    let mut steps = Vec::new();
    // A request with `role=voter` and no address only promotes an existing learner.
    if param("address").is_some() || param("role") != Some("voter") {
        let address = validate_address(param("address").unwrap_or_default())?;
        steps.push(Step::AddLearner { id, incarnation, address });
    }
    steps.extend(is_voter.then_some(Step::Promote { id }));
    Ok(steps)
}

/// Parses `/member?add=ID=ADDRESS&add-learner=ID=ADDRESS&promote=ID&remove=ID`. The query may have
/// any number of changes, which are applied in the given order.
pub fn parse_plan(query: &str) -> Result<Vec<Step>, BadRequest> {
    let mut steps = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (action, argument) = pair.split_once('=').unwrap_or((pair, ""));
        match action {
            "add" | "add-learner" => {
                let Some((text, address)) = argument.split_once('=') else {
                    return Err(BadRequest(format!("{action}: ID=ADDRESS:PORT")));
                };
                let id = parse_id(text)?;
                let address = validate_address(address)?;

                steps.push(Step::AddLearner { id, incarnation: Incarnation::UNKNOWN, address });
                steps.extend((action == "add").then_some(Step::Promote { id }));
            }
            "promote" => steps.push(Step::Promote { id: parse_id(argument)? }),
            "remove" => steps.push(Step::Remove { id: parse_id(argument)? }),
            _ => {
                return Err(BadRequest(format!(
                    "{action}: the actions are add, add-learner, promote and remove"
                )));
            }
        }
    }

    if steps.is_empty() {
        return Err("specify the changes, for example add=4=10.0.0.4:7400&remove=1".into());
    }
    Ok(steps)
}

fn validate_address(address: &str) -> Result<String, BadRequest> {
    match Member::is_valid_address(address) {
        true => Ok(address.to_owned()),
        false => Err("address: the member's peer address, as ADDRESS:PORT or HOST:PORT".into()),
    }
}
