//! Describes requests and users to the edge's accounts.
//!
//! Only SASL and the superuser's digest identify a client. The server accepts every other digest
//! login, whatever its password, so such a connection belongs to its certificate or its address.

use quorate_api::accounts::{KeySpace, Label, User};
use quorate_api::door::Cx;

use crate::realm::jute::Reader;
use crate::realm::ops::{MultiOps, op};

static ZNODES: KeySpace = KeySpace { protocol: "zk", kind: "znode" };

/// Begins a request that goes to the realm.
#[inline]
pub fn begin_request(cx: &mut Cx<'_>, opcode: i32, record: &[u8]) {
    match opcode {
        op::GET_DATA | op::SET_DATA | op::EXISTS | op::CREATE | op::CREATE2 | op::DELETE => {
            cx.begin_point_request(|| label(opcode, record))
        }
        _ => cx.begin_request(label(opcode, record)),
    }
}

/// The label of a multi has the path of its first operation.
fn label(opcode: i32, record: &[u8]) -> Label<'_> {
    let path = match opcode {
        op::MULTI | op::MULTI_READ => MultiOps::new(record).next().and_then(|op| op.ok()?.path()),
        op::CLOSE_SESSION | op::RECONFIG | op::SET_WATCHES | op::SET_WATCHES2 => None,
        _ => Reader::new(record).bytes().ok().flatten(),
    };
    ZNODES.label(op::name(opcode), path.unwrap_or_default())
}

pub fn set_sasl_user(cx: &mut Cx<'_>, name: &str) {
    cx.end_request();
    cx.set_client(User::named("zk user", name.as_bytes()), || name.into());
}

pub fn set_superuser(cx: &mut Cx<'_>) {
    cx.end_request();
    cx.set_client(User::new("zk digest", 0), || b"superuser".into());
}
