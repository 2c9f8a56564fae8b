//! Recognizes Kubernetes objects as the API server stores them in etcd: `k8s\0`, followed by a
//! `runtime.Unknown` message.

use quorate_codecs::protobuf::bytes_field;
use serde_json::{Value, json};

const MAGIC: &[u8] = b"k8s\0";
/// The maximum length in bytes of an object's name, namespace, kind and API version.
const NAME_MAX: usize = 1024;

/// The protobuf field numbers in Kubernetes' messages. Every kind of object has its `ObjectMeta` in
/// the same field.
const UNKNOWN_TYPE_META: u64 = 1;
const UNKNOWN_RAW: u64 = 2;
const TYPE_API_VERSION: u64 = 1;
const TYPE_KIND: u64 = 2;
const OBJECT_METADATA: u64 = 1;
const METADATA_NAME: u64 = 1;
const METADATA_NAMESPACE: u64 = 3;

/// The type and name of the object in `value`. Returns `None` for other values, including objects
/// stored as JSON.
pub fn describe_object(value: &[u8]) -> Option<Value> {
    let envelope = value.strip_prefix(MAGIC)?;
    let text_field = |message: &[u8], field: u64| {
        let bytes = Some(bytes_field(message, field)).filter(|bytes| bytes.len() <= NAME_MAX)?;
        String::from_utf8(bytes.to_vec()).ok()
    };
    let type_meta = bytes_field(envelope, UNKNOWN_TYPE_META);
    let metadata = bytes_field(bytes_field(envelope, UNKNOWN_RAW), OBJECT_METADATA);
    let kind = text_field(type_meta, TYPE_KIND).filter(|kind| !kind.is_empty())?;
    Some(json!({
        "version": text_field(type_meta, TYPE_API_VERSION)?,
        "kind": kind,
        "name": text_field(metadata, METADATA_NAME)?,
        "namespace": text_field(metadata, METADATA_NAMESPACE)?,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_object_kind_and_name() {
        let type_meta = b"\x0a\x09\x0a\x02v1\x12\x03Pod";
        let object = b"\x12\x17\x0a\x0d\x0a\x05web-0\x1a\x04shop\x12\x06\x0a\x04more";
        let value = [MAGIC, type_meta, object].concat();
        let pod = json!({ "version": "v1", "kind": "Pod", "name": "web-0", "namespace": "shop" });
        assert_eq!(describe_object(&value), Some(pod));
        assert_eq!(
            (describe_object(b"{}"), describe_object(MAGIC), describe_object(b"")),
            (None, None, None)
        );
        // Truncated or corrupted input must not cause a panic.
        (0..value.len()).for_each(|end| drop(describe_object(&value[..end])));
        for index in 0..value.len() {
            let mut corrupted_value = value.clone();
            corrupted_value[index] ^= 0x7f;
            describe_object(&corrupted_value);
        }
    }
}
