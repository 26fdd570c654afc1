//! Extracts the common name (CN) from a certificate's subject.

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_parser::{
    asn1_rs::{FromDer as _, Set, Tag},
    oid_registry::OID_X509_COMMON_NAME,
    x509::AttributeTypeAndValue,
};

/// Returns the common name of a verified certificate. Returns `None` if the certificate has no
/// common name, or has several and is therefore ambiguous.
pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    in_subject(certificate.subject())
}

/// Finds the common name in a DER subject, which is a sequence of sets of (attribute OID, value)
/// pairs.
///
/// The parser of `X509Name` silently stops at a malformed pair, and could miss a second name there.
fn in_subject(mut subject: &[u8]) -> Option<String> {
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
        assert_eq!(in_subject(&[&unit[..], &name].concat()).as_deref(), Some("app"));
        assert_eq!(in_subject(&unit), None);
        assert_eq!(in_subject(&[&name[..], &attribute(COMMON_NAME, "ops")].concat()), None);
        assert_eq!(in_subject(&[]), None);
    }

    #[test]
    fn malformed_pair_does_not_hide_a_second_name() {
        let malformed = value(SET, &value(SEQUENCE, &[]));
        let subject = [attribute(COMMON_NAME, "app"), malformed, attribute(COMMON_NAME, "ops")];
        assert_eq!(in_subject(&subject.concat()), None);
    }

    #[test]
    fn malformed_subject_is_parsed_safely() {
        let name = attribute(COMMON_NAME, "app");
        for length in 1..name.len() {
            assert_eq!(in_subject(&name[..length]), None);
        }
        for at in 0..name.len() {
            for byte in [0, 1, 0x7f, 0x80, 0x81, 0x82, 0x84, 0xff] {
                let mut corrupted = name.clone();
                corrupted[at] = byte;
                let found = in_subject(&corrupted);
                assert!(found.is_none_or(|found| found.len() <= 3));
            }
        }
    }
}
