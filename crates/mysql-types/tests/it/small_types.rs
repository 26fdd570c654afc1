//! Vectors, ENUM, SET, BIT and type codes.

use mysql_types::{FieldFlags, FieldType, Vector, bit_bytes, enum_name, set_name};

use crate::{hex, written};

pub(crate) fn vector_bytes(elements: &[f32]) -> Vec<u8> {
    let count = (elements.len() as u32).to_le_bytes();
    count.into_iter().chain(elements.iter().flat_map(|element| element.to_le_bytes())).collect()
}

fn vector(bytes: &[u8]) -> Vector<'_> {
    Vector::decode(&mut &*bytes).unwrap()
}

#[test]
fn stored_vector_decodes_from_a_stream() {
    let stream = hex("05000000 0000c03f 00000080 ec78ad60 95bfd633 0100004a  aa");
    assert_eq!(Vector::encoded_len(&stream), Ok(24));
    let mut input = &stream[..];
    let decoded = Vector::decode(&mut input).unwrap();
    assert_eq!(input, [0xaa]);
    assert_eq!(decoded.to_string(), "[1.5,-0,100000000000000000000,0.0000001,2097152.2]");
    assert_eq!(written(|output| decoded.encode(output)), stream[..24]);
}

#[test]
fn vectors_sort_lexicographically() {
    let ascending = [&[][..], &[-2.0], &[-1.0], &[-1.0, 9.0], &[0.5]].map(vector_bytes);
    assert!(ascending.windows(2).all(|pair| vector(&pair[0]) < vector(&pair[1])));
    assert_eq!(vector(&vector_bytes(&[0.0])), vector(&vector_bytes(&[-0.0])));
}

#[test]
fn vectors_must_be_complete_and_finite() {
    // Four times the first count wraps around to 0 in 32 bits.
    for bytes in [hex("00000040"), vector_bytes(&[f32::NAN]), vector_bytes(&[1.0, f32::INFINITY])] {
        assert!(Vector::decode(&mut &bytes[..]).is_err());
    }
}

#[test]
fn enum_numbers_count_from_one() {
    let name = |number| enum_name(&["red", "green"], number).map(<[u8]>::to_vec);
    assert_eq!([name(0), name(2)], [Ok(vec![]), Ok(b"green".to_vec())]);
    assert_eq!(name(3).unwrap_err().to_string(), "incorrect ENUM value: '3'");
    assert!(name(u64::MAX).is_err());
}

#[test]
fn set_members_follow_the_order_of_the_column() {
    let name =
        |number| set_name(&["", "b", "a"], number).map(|name| String::from_utf8(name).unwrap());
    assert_eq!([0, 0b110, 0b101].map(|number| name(number).unwrap()), ["", "b,a", ",a"]);
    assert!(name(0b1001).is_err());
    let elements: Vec<_> = (0..64).map(|index| index.to_string()).collect();
    assert_eq!(set_name(&elements, 1 << 63 | 1).unwrap(), b"0,63");
}

#[test]
fn bits_fill_whole_bytes() {
    assert_eq!(bit_bytes(5, 9), [0, 5]);
    assert_eq!(bit_bytes(0, -1), [0]);
    assert_eq!(bit_bytes(256, -1), [1, 0]);
    assert_eq!(bit_bytes(u64::MAX, i32::MAX), [0xff; 8]);
}

#[test]
fn type_codes_round_trip() {
    let known: Vec<_> =
        (-1..600).filter_map(|code| Some((code, FieldType::from_code(code)?))).collect();
    assert_eq!(known.len(), 29);
    assert!(known.iter().all(|(code, field_type)| *code == i32::from(field_type.code())));
    assert_eq!(FieldType::from_code(11).unwrap().to_string(), "TIME");
    assert!(FieldFlags(0x23).contains(FieldFlags::UNSIGNED | FieldFlags::NOT_NULL));
    assert!(!FieldFlags(0x23).contains(FieldFlags::UNSIGNED | FieldFlags::BINARY));
}
