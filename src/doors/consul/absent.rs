//! Endpoints of unsupported features: the service mesh, peering and other datacenters. They respond as if the feature were
//! disabled, so that clients carry on without it.

use quorate_realms::catalog::State;
use quorate_realms::catalog::tables::key;
use quorate_realms::catalog::topics::Notice;

use super::Scene;
use super::catalog::decode;
use super::ops::{Finish, Ops};
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;

pub fn mesh(_: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    Err(Refused::new(500, "Connect must be enabled in order to use this endpoint").into())
}

/// Returns an empty list. A blocking query on it waits until its timeout.
pub fn nothing(asked: &Asked, _: &Scene<'_>, _: &State, reply: &mut Reply) -> Result<(), Stopped> {
    reply.since(asked, 1, &[])?;
    reply.body.extend_from_slice(b"[]");
    Ok(())
}

/// Lists a service's mesh instances, of which there are none. Blocking queries follow the service's index.
pub fn in_mesh(asked: &Asked, _: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let name = asked.name("Missing service name")?;
    reply.since(asked, state.service_changed(name), &[Notice::Service(&key(&[name]))])?;
    reply.body.extend_from_slice(b"[]");
    Ok(())
}

/// The kinds of configuration entries. All of them configure the mesh.
const KINDS: &[&str] = &[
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

pub fn entries(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let path = std::str::from_utf8(asked.key()).unwrap_or_default();
    let (kind, name) = path.split_once('/').unwrap_or((path, ""));
    if !kind.is_empty() && !KINDS.contains(&kind) {
        return Err(Refused::new(500, format!("invalid config entry kind: {kind}")).into());
    }
    if !name.is_empty() {
        reply.since(asked, 1, &[])?;
        return Err(Refused::new(404, format!("Config entry not found for {kind:?} / {name:?}")).into());
    }
    nothing(asked, scene, state, reply)
}

pub fn put_entry(asked: &Asked, _: &Scene<'_>, _: &mut Ops) -> Result<Finish, Stopped> {
    decode(&asked.body)?;
    let text = "configuration entries are not kept: they configure a service mesh, and there is none here";
    Err(Refused::new(500, text).into())
}

pub fn delete_entry(_: &Asked, _: &Scene<'_>, reply: &mut Reply) -> Result<(), Stopped> {
    reply.body.extend_from_slice(b"{}");
    Ok(())
}

pub fn chain(asked: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    let name = String::from_utf8_lossy(asked.key()).into_owned();
    Err(Refused::new(404, format!("there is no discovery chain for {name:?}: there is no service mesh"))
        .into())
}

pub fn peer(asked: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    let name = String::from_utf8_lossy(asked.key()).into_owned();
    Err(Refused::new(404, format!("Peering not found for {name:?}")).into())
}

pub fn no_peering(_: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    Err(Refused::new(500, "peering is disabled").into())
}
