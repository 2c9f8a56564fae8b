//! Recognizes Kubernetes objects as the API server stores them in etcd: `k8s\0`, followed by a `runtime.Unknown` message. Its
//! field 1 is the type and its field 2 is the object. Every kind of object has its metadata in field 1.

use quorate_wire::protobuf::bytes_field;
use serde_json::{Value, json};

const MAGIC: &[u8] = b"k8s\0";
const NAME_MAX: usize = 1024;

/// The type and name of the object in `value`. Returns `None` for other values, including objects stored as JSON.
pub fn describe_object(value: &[u8]) -> Option<Value> {
    let unknown = value.strip_prefix(MAGIC)?;
    let text = |message: &[u8], field: u64| {
        let bytes = Some(bytes_field(message, field)).filter(|bytes| bytes.len() <= NAME_MAX)?;
        String::from_utf8(bytes.to_vec()).ok()
    };
    let (meta, metadata) = (bytes_field(unknown, 1), bytes_field(bytes_field(unknown, 2), 1));
    let kind = text(meta, 2).filter(|kind| !kind.is_empty())?;
    Some(json!({
        "version": text(meta, 1)?,
        "kind": kind,
        "name": text(metadata, 1)?,
        "namespace": text(metadata, 3)?,
    }))
}

#[cfg(test)]
mod tests {
    use quorate_wire::protobuf::{put_bytes, put_message};

    use super::*;

    #[test]
    fn extracts_object_kind_and_name() {
        let mut value = MAGIC.to_vec();
        put_message(&mut value, 1, |meta| {
            put_bytes(meta, 1, b"v1");
            put_bytes(meta, 2, b"Pod");
        });
        put_message(&mut value, 2, |raw| {
            put_message(raw, 1, |metadata| {
                put_bytes(metadata, 1, b"web-0");
                put_bytes(metadata, 3, b"shop");
            });
            put_message(raw, 2, |spec| put_bytes(spec, 1, b"more"));
        });
        let pod = json!({ "version": "v1", "kind": "Pod", "name": "web-0", "namespace": "shop" });
        assert_eq!(describe_object(&value), Some(pod));
        assert_eq!((describe_object(b"{}"), describe_object(MAGIC), describe_object(b"")), (None, None, None));
        // Truncated or corrupted input must not cause a panic.
        (0..value.len()).for_each(|end| drop(describe_object(&value[..end])));
        for index in 0..value.len() {
            let mut corrupted = value.clone();
            corrupted[index] ^= 0x7f;
            describe_object(&corrupted);
        }
    }
}
