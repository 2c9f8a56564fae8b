//! A certificate's subject in the notation of RFC 2253, as ZooKeeper's x509 scheme uses it.

use quorate_base::der::take_element;

/// The attributes that have a short name. Other attributes are written as their OID and a hex-encoded value.
const ATTRIBUTE_NAMES: [(&[u8], &str); 9] = [
    (&[0x55, 4, 3], "CN"),
    (&[0x55, 4, 7], "L"),
    (&[0x55, 4, 8], "ST"),
    (&[0x55, 4, 10], "O"),
    (&[0x55, 4, 11], "OU"),
    (&[0x55, 4, 6], "C"),
    (&[0x55, 4, 9], "STREET"),
    (&[0x09, 0x92, 0x26, 0x89, 0x93, 0xF2, 0x2C, 0x64, 1, 25], "DC"),
    (&[0x09, 0x92, 0x26, 0x89, 0x93, 0xF2, 0x2C, 0x64, 1, 1], "UID"),
];

const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const OID: u8 = 0x06;

/// Formats the DER content of an X.509 `Name`, which lists attribute sets with the most general first. Returns `None` if it is
/// malformed.
pub fn format_rfc2253(mut name: &[u8]) -> Option<String> {
    let mut parts = Vec::new();
    while !name.is_empty() {
        let (tag, mut set) = take_element(&mut name)?;
        let mut attributes = Vec::new();
        while tag == SET && !set.is_empty() {
            let (SEQUENCE, mut pair) = take_element(&mut set)? else { return None };
            let (OID, oid) = take_element(&mut pair)? else { return None };
            let encoded = pair;
            let (kind, value) = take_element(&mut pair)?;
            attributes.push(format_attribute(oid, kind, value, encoded));
        }
        (tag == SET).then(|| parts.push(attributes.join("+")))?;
    }
    parts.reverse();
    Some(parts.join(","))
}

fn format_attribute(oid: &[u8], kind: u8, value: &[u8], encoded: &[u8]) -> String {
    // These tags are UTF8String, PrintableString, TeletexString and IA5String. Other types, such as BMPString, are written in
    // hex.
    let text = matches!(kind, 12 | 19 | 20 | 22).then(|| std::str::from_utf8(value).ok()).flatten();
    match (ATTRIBUTE_NAMES.iter().find(|(entry, _)| *entry == oid), text) {
        (Some((_, name)), Some(text)) => format!("{name}={}", escape(text)),
        (entry, _) => {
            let hex: String = hex::encode(encoded);
            format!("{}=#{hex}", entry.map_or_else(|| format_oid(oid), |(_, name)| (*name).to_owned()))
        }
    }
}

fn escape(text: &str) -> String {
    let last = text.chars().count().saturating_sub(1);
    let mut out = String::new();
    for (index, c) in text.chars().enumerate() {
        let is_special_position = c == ' ' && (index == 0 || index == last) || c == '#' && index == 0;
        if is_special_position || matches!(c, ',' | '+' | '"' | '\\' | '<' | '>' | ';') {
            out.push('\\');
        }
        out.push(c);
    }
    out
}

fn format_oid(oid: &[u8]) -> String {
    let mut numbers = Vec::new();
    let mut number = 0u64;
    for &byte in oid {
        number = number << 7 | u64::from(byte & 0x7f);
        if byte < 0x80 {
            if numbers.is_empty() {
                numbers.extend([(number / 40).min(2), number - 40 * (number / 40).min(2)]);
            } else {
                numbers.push(number);
            }
            number = 0;
        }
    }
    numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(oid: &[u8], kind: u8, value: &[u8]) -> Vec<u8> {
        let element = |tag: u8, content: &[u8]| [&[tag, content.len() as u8], content].concat();
        element(SET, &element(SEQUENCE, &[element(OID, oid), element(kind, value)].concat()))
    }

    #[test]
    fn names_are_formatted_as_the_standard_specifies() {
        let name =
            [pair(&[0x55, 4, 6], 19, b"DE"), pair(&[0x55, 4, 10], 12, b"a,b"), pair(&[0x55, 4, 3], 12, b" ann ")];
        assert_eq!(format_rfc2253(&name.concat()).unwrap(), "CN=\\ ann\\ ,O=a\\,b,C=DE");
        let unknown_attribute = pair(&[0x2A, 0x86, 0x48, 0x86, 0xF7, 0x0D, 1, 9, 1], 22, b"a@b");
        assert_eq!(format_rfc2253(&unknown_attribute).unwrap(), "1.2.840.113549.1.9.1=#1603614062");
        assert_eq!(format_rfc2253(b""), Some(String::new()));
    }

    #[test]
    fn malformed_names_are_rejected() {
        let valid_name = pair(&[0x55, 4, 3], 12, b"ann");
        for end in 1..valid_name.len() {
            assert_eq!(format_rfc2253(&valid_name[..end]), None, "{end}");
        }
        assert_eq!(format_rfc2253(&[0x30, 0]), None);
        assert_eq!(format_rfc2253(&[SET, 0x85, 1, 1, 1, 1, 1]), None);
    }
}
