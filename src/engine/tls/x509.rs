//! Finds the few fields of certificates and revocation lists that rustls does not expose. RFC 5280
//! defines their layout. This module verifies nothing.

use yasna::Tag;
use yasna::models::TaggedDerValue;

/// The signed part of a certificate.
pub struct Certificate {
    /// False for version 1, which has no extensions.
    has_version: bool,
    /// The fields after the version.
    fields: Vec<TaggedDerValue>,
}

pub struct Extension {
    /// The content of the extension's object identifier.
    pub id: Vec<u8>,
    /// The DER encoding of its value.
    pub value: Vec<u8>,
}

impl Certificate {
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        let (has_version, fields) = signed_fields(der, Tag::context(0))?;
        Some(Certificate { has_version, fields })
    }

    pub fn is_version_1(&self) -> bool {
        !self.has_version
    }

    /// Returns `None` if an extension is malformed.
    pub fn extensions(&self) -> Option<Vec<Extension>> {
        let Some(list) = self.fields.iter().find(|field| field.tag() == Tag::context(3)) else {
            return Some(Vec::new());
        };

        let parse = |extension| match &nested_elements(extension)?[..] {
            [id, .., value] => {
                Some(Extension { id: id.value().to_vec(), value: value.value().to_vec() })
            }
            _ => None,
        };
        elements(list.value())?.iter().map(parse).collect()
    }
}

#[cfg(feature = "server")]
impl Certificate {
    /// The DER encoding of the subject.
    pub fn subject(&self) -> Option<Vec<u8>> {
        let [_serial, _algorithm, _issuer, _validity, subject] = self.fields.first_chunk()?;
        Some(encode(subject))
    }

    pub fn not_after(&self) -> Option<TaggedDerValue> {
        let [_serial, _algorithm, _issuer, validity] = self.fields.first_chunk()?;
        nested_elements(validity)?.into_iter().nth(1)
    }
}

/// The header of a revocation list.
#[cfg(feature = "server")]
pub struct RevocationList {
    pub is_version_2: bool,
    /// The DER encoding of the issuer.
    pub issuer: Vec<u8>,
    /// The field after the time of issue. It is the time of the next update, if the list has one.
    pub next_update: Option<TaggedDerValue>,
}

#[cfg(feature = "server")]
impl RevocationList {
    pub fn parse(der: &[u8]) -> Option<RevocationList> {
        let (is_version_2, fields) = signed_fields(der, yasna::tags::TAG_INTEGER)?;
        let [_algorithm, issuer, _this_update, rest @ ..] = &fields[..] else { return None };

        Some(RevocationList {
            is_version_2,
            issuer: encode(issuer),
            next_update: rest.first().cloned(),
        })
    }
}

/// Parses the signed part of a certificate or revocation list. Returns whether it begins with a
/// version, and the fields after that.
fn signed_fields(der: &[u8], version_tag: Tag) -> Option<(bool, Vec<TaggedDerValue>)> {
    let mut fields = nested_elements(elements(der)?.first()?)?;

    let has_version = fields.first()?.tag() == version_tag;
    if has_version {
        fields.remove(0);
    }
    Some((has_version, fields))
}

/// Parses the elements of a DER sequence.
pub fn elements(sequence: &[u8]) -> Option<Vec<TaggedDerValue>> {
    yasna::parse_der(sequence, |reader| {
        reader.collect_sequence_of(|element| element.read_tagged_der())
    })
    .ok()
}

fn nested_elements(sequence: &TaggedDerValue) -> Option<Vec<TaggedDerValue>> {
    elements(&encode(sequence))
}

fn encode(value: &TaggedDerValue) -> Vec<u8> {
    yasna::construct_der(|writer| writer.write_tagged_der(value))
}
