//! The fields that a `?filter` expression may refer to, for each kind of row.

use quorate_wire::filter::Fields;
use quorate_wire::filter::Shape::{self, Bool, List, Map, Struct, Text, Texts, Whole};

const ADDRESSES: Shape = Map(&Struct(&[("Address", Text), ("Port", Whole)]));
const WEIGHTS: Shape = Struct(&[("Passing", Whole), ("Warning", Whole)]);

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
    ("Tags", Texts),
    ("Address", Text),
    ("TaggedAddresses", ADDRESSES),
    ("Meta", Map(&Text)),
    ("Port", Whole),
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
    ("ServiceTags", Texts),
    ("Type", Text),
];

pub const MEMBER: &Fields =
    &[("Name", Text), ("Addr", Text), ("Port", Whole), ("Tags", Map(&Text)), ("Status", Whole)];

/// A row of `/v1/catalog/service/`.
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
    ("ServiceTags", Texts),
    ("ServiceAddress", Text),
    ("ServiceTaggedAddresses", ADDRESSES),
    ("ServiceWeights", WEIGHTS),
    ("ServiceMeta", Map(&Text)),
    ("ServicePort", Whole),
    ("ServiceSocketPath", Text),
    ("ServiceEnableTagOverride", Bool),
];

/// A row of `/v1/health/service/`.
pub const HEALTH: &Fields = &[("Node", Struct(NODE)), ("Service", Struct(SERVICE)), ("Checks", List(CHECK))];
