//! Authorization. A route's entry in `ROUTES` names the permission that it needs. Handlers that list rows call
//! `Context::can_read` for each row. The realm authorizes writes in log order. All three use the same `Rights`.

use quorate_door::Standing;
use quorate_realms::catalog::State;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::rights::ANONYMOUS;

use crate::config::Config;
use crate::context::Context;
use crate::refusal::Refused;
use crate::request::Request;

pub use quorate_realms::catalog::rules::{Access, On};

pub use crate::config::Guard;
pub use crate::request::Right;

/// Whether the client has sent a valid token other than the anonymous one.
pub fn has_own_token(request: &Request, config: &Config, state: &State) -> bool {
    config.guard != Guard::Off
        && state.grant_named(Kind::Token, &request.token).is_some_and(|id| id != ANONYMOUS)
}

/// Resolves the request's token and checks the permissions that apply to the whole route. See the table in the README.
pub fn admit<'a>(
    request: &Request,
    config: &'a Config,
    standing: &'a Standing,
    state: &'a State,
) -> Result<Context<'a>, Refused> {
    let Right(on, access) = request.route.right;
    let context = match Context::new(config, standing).by(&request.token, state) {
        // A public route needs no token, so an invalid one is ignored.
        Err(_) if on == On::Nothing => Context::new(config, standing).by("", state)?,
        context => context?,
    };
    match on {
        On::Acl | On::Keyring | On::Operator => context.needs(on, access, "")?,
        On::Agent if request.route.path == "/v1/agent/self" => {
            let shown = request.param("node").map_or_else(|| context.host(request, state).name, Into::into);
            context.needs(on, access, shown)?
        }
        // The others show or control the server itself.
        On::Agent => context.needs(on, access, context.own_name())?,
        On::Event if access == Access::ToWrite => context.needs(on, access, request.key())?,
        _ => {}
    }
    Ok(context)
}
