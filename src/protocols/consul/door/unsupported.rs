//! Endpoints of unsupported features: the service mesh, its configuration entries, and peering.
//! They respond as if these features were disabled, so that clients continue without them.

use crate::door::prelude::*;
use crate::realm::tables::key;

pub fn mesh_disabled(_: &Request, _: &Context<'_>, _: &mut Reply) -> ReadResult {
    Err(server_error("Connect must be enabled in order to use this endpoint"))
}

/// Returns an empty list. A blocking query waits until its timeout, because the list never changes.
pub fn empty_list(
    request: &Request,
    _: &Context<'_>,
    _: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    ready!(reply.block_on(request, 1, &[]));
    reply.body.extend_from_slice(b"[]");
    Ok(Progress::Done)
}

/// Lists a service's mesh instances, of which there are never any. A blocking query still wakes
/// when the service changes.
pub fn mesh_instances(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.required_name("Missing service name")?;
    ready!(reply.block_on(
        request,
        state.service_index(name),
        &[Notification::Service(&key(&[name]))]
    ));
    reply.body.extend_from_slice(b"[]");
    Ok(Progress::Done)
}

/// The kinds of configuration entries. All of them configure the service mesh.
const CONFIG_ENTRY_KINDS: &[&str] = &[
    "service-defaults",
    "proxy-defaults",
    "service-router",
    "service-splitter",
    "service-resolver",
    "ingress-gateway",
    "terminating-gateway",
    "service-intentions",
    "mesh",
    "exported-services",
];

pub fn config_entries(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let path = std::str::from_utf8(request.key()).unwrap_or_default();
    let (kind, name) = path.split_once('/').unwrap_or((path, ""));
    if !kind.is_empty() && !CONFIG_ENTRY_KINDS.contains(&kind) {
        return Err(server_error(format!("invalid config entry kind: {kind}")));
    }
    if !name.is_empty() {
        ready!(reply.block_on(request, 1, &[]));
        return Err(ApiError::new(404, format!("Config entry not found for {kind:?} / {name:?}")));
    }
    empty_list(request, context, state, reply)
}

pub fn put_entry(request: &Request, context: &Context<'_>, _: &mut Ops) -> WriteResult {
    decode(&request.body, context.meter)?;
    Err(server_error(
        "configuration entries are not supported, because this server has no service mesh",
    ))
}

pub fn delete_entry(_: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    reply.body.extend_from_slice(b"{}");
    Ok(Progress::Done)
}

pub fn discovery_chain(request: &Request, _: &Context<'_>, _: &mut Reply) -> ReadResult {
    let name = request.key_text();
    Err(ApiError::new(
        404,
        format!("there is no discovery chain for {name:?}: there is no service mesh"),
    ))
}

pub fn read_peering(request: &Request, _: &Context<'_>, _: &mut Reply) -> ReadResult {
    let name = request.key_text();
    Err(ApiError::new(404, format!("Peering not found for {name:?}")))
}

pub fn peering_disabled(_: &Request, _: &Context<'_>, _: &mut Reply) -> ReadResult {
    Err(server_error("peering is disabled"))
}
