//! Formats a certificate's subject in the notation of RFC 2253, in which ACLs and permissions name
//! it.

use yasna::models::ObjectIdentifier;
use yasna::tags::{TAG_IA5STRING, TAG_PRINTABLESTRING, TAG_TELETEXSTRING, TAG_UTF8STRING};
use yasna::{ASN1Result, BERReader, PCBit};

/// The attributes that have a short name. Other attributes are written as their OID and a
/// hex-encoded value.
const ATTRIBUTE_NAMES: [(&[u64], &str); 9] = [
    (&[2, 5, 4, 3], "CN"),
    (&[2, 5, 4, 7], "L"),
    (&[2, 5, 4, 8], "ST"),
    (&[2, 5, 4, 10], "O"),
    (&[2, 5, 4, 11], "OU"),
    (&[2, 5, 4, 6], "C"),
    (&[2, 5, 4, 9], "STREET"),
    (&[0, 9, 2342, 19200300, 100, 1, 25], "DC"),
    (&[0, 9, 2342, 19200300, 100, 1, 1], "UID"),
];

/// Formats a DER-encoded X.509 `Name`. Returns `None` if the name is malformed. The encoding lists
/// the most general attribute first, and the text lists it last.
///
/// ACLs compare the resulting texts, so two different names must never produce the same text.
pub fn format_rfc2253(name: &[u8]) -> Option<String> {
    // Parse the name as BER, because some CAs do not sort the attributes of a set, although DER
    // requires that.
    let sets = yasna::parse_ber(name, |name| {
        name.collect_sequence_of(|set| set.collect_set_of(read_attribute))
    })
    .ok()?;

    Some(sets.iter().rev().map(|attributes| attributes.join("+")).collect::<Vec<_>>().join(","))
}

fn read_attribute(attribute: BERReader<'_, '_>) -> ASN1Result<String> {
    attribute.read_sequence(|fields| {
        let oid = fields.next().read_oid()?;
        format_attribute(&oid, &fields.next().read_der()?)
    })
}

fn format_attribute(oid: &ObjectIdentifier, encoded_value: &[u8]) -> ASN1Result<String> {
    let value = yasna::parse_ber(encoded_value, |value| value.read_tagged_der())?;
    // Other types, such as BMPString, are written in hex.
    let is_text = [TAG_UTF8STRING, TAG_PRINTABLESTRING, TAG_TELETEXSTRING, TAG_IA5STRING]
        .contains(&value.tag())
        && value.pcbit() == PCBit::Primitive;

    let text = std::str::from_utf8(value.value()).ok().filter(|_| is_text);
    let name = ATTRIBUTE_NAMES.iter().find(|(known, _)| *known == oid.components().as_slice());
    Ok(match (name, text) {
        (Some((_, name)), Some(text)) => format!("{name}={}", escape(text)),
        (Some((_, name)), None) => format!("{name}=#{}", hex::encode(encoded_value)),
        (None, _) => format!("{oid}=#{}", hex::encode(encoded_value)),
    })
}

fn escape(text: &str) -> String {
    let last_index = text.chars().count().saturating_sub(1);
    let mut out = String::new();
    for (index, c) in text.chars().enumerate() {
        let is_special_position =
            c == ' ' && (index == 0 || index == last_index) || c == '#' && index == 0;
        if is_special_position || matches!(c, ',' | '+' | '"' | '\\' | '<' | '>' | ';') {
            out.push('\\');
        }
        out.push(c);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const OID: u8 = 0x06;
    const SEQUENCE: u8 = 0x30;
    const SET: u8 = 0x31;

    fn element(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[tag, content.len() as u8], content].concat()
    }

    fn attribute(oid: &[u8], kind: u8, value: &[u8]) -> Vec<u8> {
        element(SET, &element(SEQUENCE, &[element(OID, oid), element(kind, value)].concat()))
    }

    fn format_sets(sets: &[u8]) -> Option<String> {
        format_rfc2253(&element(SEQUENCE, sets))
    }

    #[test]
    fn names_are_formatted_as_the_standard_specifies() {
        let name = [
            attribute(&[0x55, 4, 6], 19, b"DE"),
            attribute(&[0x55, 4, 10], 12, b"a,b"),
            attribute(&[0x55, 4, 3], 12, b" ann "),
        ];
        assert_eq!(format_sets(&name.concat()).unwrap(), "CN=\\ ann\\ ,O=a\\,b,C=DE");
        let unknown_attribute =
            attribute(&[0x2A, 0x86, 0x48, 0x86, 0xF7, 0x0D, 1, 9, 1], 22, b"a@b");
        assert_eq!(format_sets(&unknown_attribute).unwrap(), "1.2.840.113549.1.9.1=#1603614062");
        assert_eq!(format_sets(b""), Some(String::new()));
    }

    #[test]
    fn malformed_names_are_rejected() {
        let valid_name = attribute(&[0x55, 4, 3], 12, b"ann");
        for end in 1..valid_name.len() {
            assert_eq!(format_sets(&valid_name[..end]), None, "{end}");
        }
        assert_eq!(format_sets(&[0x30, 0]), None);
        let attribute_without_value =
            element(SET, &element(SEQUENCE, &element(OID, &[0x55, 4, 3])));
        assert_eq!(format_sets(&[valid_name, attribute_without_value].concat()), None);
        assert_eq!(format_sets(&[SET, 0x85, 1, 1, 1, 1, 1]), None);
    }
}
