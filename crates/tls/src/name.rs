//! Extracts the common name (CN) from a certificate's subject.

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

/// DER tags, and the OID of the commonName attribute (2.5.4.3).
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const OBJECT_ID: u8 = 0x06;
const STRING_TAGS: [u8; 3] = [0x0c, 0x13, 0x16];
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];

/// Returns the common name of a verified certificate. Returns `None` if the certificate has no
/// common name, or has several and is therefore ambiguous.
pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    in_subject(certificate.subject())
}

/// Finds the common name in a DER subject, which is a sequence of sets of (attribute OID, value)
/// pairs.
fn in_subject(mut subject: &[u8]) -> Option<String> {
    let mut name = None;
    while !subject.is_empty() {
        let mut set = take(&mut subject, &[SET])?;
        while !set.is_empty() {
            let mut pair = take(&mut set, &[SEQUENCE])?;
            if take(&mut pair, &[OBJECT_ID])? != COMMON_NAME {
                continue;
            }
            let text = std::str::from_utf8(take(&mut pair, &STRING_TAGS)?).ok()?;
            if name.replace(text.to_owned()).is_some() {
                return None;
            }
        }
    }
    name
}

/// Consumes the next DER element. Returns the element's contents if its tag is one of `tags`.
fn take<'a>(der: &mut &'a [u8], tags: &[u8]) -> Option<&'a [u8]> {
    let (tag, rest) = der.split_first()?;
    let (&first, mut rest) = rest.split_first()?;
    let mut length = usize::from(first);
    if first >= 0x80 {
        // In DER's long length form, the low 7 bits give the number of length bytes. No real
        // subject needs more than two length bytes.
        let bytes = rest.split_off(..usize::from(first & 0x7f))?;
        if bytes.len() > 2 || bytes.is_empty() {
            return None;
        }
        length = bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    }
    let value = rest.split_off(..length)?;
    *der = rest;
    tags.contains(tag).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(tag: u8, contents: &[u8]) -> Vec<u8> {
        [&[tag, u8::try_from(contents.len()).unwrap()], contents].concat()
    }

    fn attribute(oid: &[u8], text: &str) -> Vec<u8> {
        let pair = [value(OBJECT_ID, oid), value(STRING_TAGS[0], text.as_bytes())].concat();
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
