//! Describes requests and users to the edge's accounts.

use quorate_api::accounts::{KeySpace, Label, User};
use quorate_api::door::Cx;
use quorate_codecs::etcd::{Compare, RangeRequest, RequestOp, TxnRequest, WatchRequest};
use quorate_codecs::protobuf::{bytes_field, fields};

use crate::door::codec::methods::{METHODS, Method};
use crate::door::state::users::UserNames;

static KEYS: KeySpace = KeySpace { protocol: "etcd", kind: "key" };
static V2_KEYS: KeySpace = KeySpace { protocol: "etcd", kind: "v2 key" };

/// The field that holds the key, or the name of a lock, in all requests that have one.
const KEY_FIELD: u64 = 1;

/// Begins a request of `cx.user`. Each call has its own token, so one connection can carry the
/// requests of several users.
#[inline]
pub fn begin_request(cx: &mut Cx<'_>, names: &UserNames, method: Method, message: &[u8]) {
    let is_point = match method {
        Method::Put | Method::KeepAlive => true,
        Method::Range => bytes_field(message, RangeRequest::RANGE_END).is_empty(),
        _ => false,
    };
    if is_point {
        cx.begin_point_request(|| label(method, message));
    } else {
        cx.begin_request(label(method, message));
    }

    match cx.user {
        0 => cx.reset_client(),
        user => cx.set_client(User::new("etcd user", user.into()), || names.name_of(user)),
    }
}

/// The v2 API has no users.
pub fn begin_v2_request(cx: &mut Cx<'_>, method: &str, key: &str) {
    let operation = match method {
        "GET" | "HEAD" => "v2 get",
        "DELETE" => "v2 delete",
        _ => "v2 set",
    };
    cx.begin_request(V2_KEYS.label(operation, key.as_bytes()));
    cx.reset_client();
}

fn label(method: Method, message: &[u8]) -> Label<'_> {
    use Method::{Campaign, DeleteRange, Leader, Lock, Observe, Put, Range, RangeStream, Unlock};

    let key = match method {
        Put | Range | RangeStream | DeleteRange | Lock | Unlock | Campaign | Leader | Observe => {
            bytes_field(message, KEY_FIELD)
        }
        Method::Txn => first_key(message),
        Method::Watch => bytes_field(bytes_field(message, WatchRequest::CREATE), KEY_FIELD),
        _ => b"",
    };

    let (_, _, name) = METHODS[method as usize];
    KEYS.label(name, key)
}

/// The key of a transaction's first comparison or operation.
fn first_key(txn: &[u8]) -> &[u8] {
    match fields(txn).next() {
        Some((TxnRequest::COMPARE, compare)) => bytes_field(compare.bytes(), Compare::KEY),
        Some((_, op)) => match fields(op.bytes()).next() {
            Some((RequestOp::TXN, _)) | None => b"",
            Some((_, request)) => bytes_field(request.bytes(), KEY_FIELD),
        },
        None => b"",
    }
}
