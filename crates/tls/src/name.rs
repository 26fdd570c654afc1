//! Extracts the common name (CN) from a certificate's subject or issuer.

use x509_parser::{
    asn1_rs::{FromDer as _, Set, Tag},
    oid_registry::OID_X509_COMMON_NAME,
    x509::AttributeTypeAndValue,
};

/// Finds the common name in a DER name, which is a sequence of sets of (attribute OID, value) pairs.
/// Returns `None` if there is no common name, or if there are several.
///
/// The parser of `X509Name` silently stops at a malformed pair, and could miss a second name there.
pub(crate) fn common_name(mut subject: &[u8]) -> Option<String> {
    let mut name = None;
    while !subject.is_empty() {
        let (rest, set) = Set::from_der(subject).ok()?;
        subject = rest;

        let mut pairs = &set.content[..];
        while !pairs.is_empty() {
            let (rest, pair) = AttributeTypeAndValue::from_der(pairs).ok()?;
            pairs = rest;
            if *pair.attr_type() != OID_X509_COMMON_NAME {
                continue;
            }
            // `as_str` accepts a numeric string, which is not a valid type for a common name.
            if name.is_some() || pair.attr_value().tag() == Tag::NumericString {
                return None;
            }
            name = Some(pair.as_str().ok()?.to_owned());
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    /// DER tags, and the OID of the commonName attribute (2.5.4.3).
    const SEQUENCE: u8 = 0x30;
    const SET: u8 = 0x31;
    const OBJECT_ID: u8 = 0x06;
    const UTF8_STRING: u8 = 0x0c;
    const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];

    fn value(tag: u8, contents: &[u8]) -> Vec<u8> {
        [&[tag, u8::try_from(contents.len()).unwrap()], contents].concat()
    }

    fn attribute(oid: &[u8], text: &str) -> Vec<u8> {
        let pair = [value(OBJECT_ID, oid), value(UTF8_STRING, text.as_bytes())].concat();
        value(SET, &value(SEQUENCE, &pair))
    }

    #[test]
    fn common_name_must_be_unique() {
        let name = attribute(COMMON_NAME, "app");
        let unit = attribute(&[0x55, 0x04, 0x0b], "u");
        assert_eq!(common_name(&[&unit[..], &name].concat()).as_deref(), Some("app"));
        assert_eq!(common_name(&unit), None);
        assert_eq!(common_name(&[&name[..], &attribute(COMMON_NAME, "ops")].concat()), None);
        assert_eq!(common_name(&[]), None);
    }

    #[test]
    fn malformed_pair_does_not_hide_a_second_name() {
        let malformed = value(SET, &value(SEQUENCE, &[]));
        let subject = [attribute(COMMON_NAME, "app"), malformed, attribute(COMMON_NAME, "ops")];
        assert_eq!(common_name(&subject.concat()), None);
    }

    #[test]
    fn malformed_subject_is_parsed_safely() {
        let name = attribute(COMMON_NAME, "app");
        for length in 1..name.len() {
            assert_eq!(common_name(&name[..length]), None);
        }
        for at in 0..name.len() {
            for byte in [0, 1, 0x7f, 0x80, 0x81, 0x82, 0x84, 0xff] {
                let mut corrupted = name.clone();
                corrupted[at] = byte;
                let found = common_name(&corrupted);
                assert!(found.is_none_or(|found| found.len() <= 3));
            }
        }
    }
}
