//! The fields that a `?filter` expression may refer to, for each kind of row.

use crate::codecs::filter::FieldType::{self, Bool, Integer, List, Map, StringList, Struct, Text};
use crate::codecs::filter::Fields;

const ADDRESSES: FieldType = Map(&Struct(&[("Address", Text), ("Port", Integer)]));
const WEIGHTS: FieldType = Struct(&[("Passing", Integer), ("Warning", Integer)]);

pub const NODE: &Fields = &[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("Meta", Map(&Text)),
];

pub const SERVICE: &Fields = &[
    ("Kind", Text),
    ("ID", Text),
    ("Service", Text),
    ("Tags", StringList),
    ("Address", Text),
    ("TaggedAddresses", ADDRESSES),
    ("Meta", Map(&Text)),
    ("Port", Integer),
    ("SocketPath", Text),
    ("Weights", WEIGHTS),
    ("EnableTagOverride", Bool),
];

pub const CHECK: &Fields = &[
    ("Node", Text),
    ("CheckID", Text),
    ("Name", Text),
    ("Status", Text),
    ("Notes", Text),
    ("Output", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", StringList),
    ("Type", Text),
];

pub const MEMBER: &Fields =
    &[("Name", Text), ("Addr", Text), ("Port", Integer), ("Tags", Map(&Text)), ("Status", Integer)];

/// The fields of a row of `/v1/catalog/service/`.
pub const INSTANCE: &Fields = &[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("NodeMeta", Map(&Text)),
    ("ServiceKind", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", StringList),
    ("ServiceAddress", Text),
    ("ServiceTaggedAddresses", ADDRESSES),
    ("ServiceWeights", WEIGHTS),
    ("ServiceMeta", Map(&Text)),
    ("ServicePort", Integer),
    ("ServiceSocketPath", Text),
    ("ServiceEnableTagOverride", Bool),
];

/// The fields of a row of `/v1/health/service/`.
pub const HEALTH: &Fields =
    &[("Node", Struct(NODE)), ("Service", Struct(SERVICE)), ("Checks", List(CHECK))];
