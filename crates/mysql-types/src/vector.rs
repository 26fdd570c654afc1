//! VECTOR, stored as a little-endian `u32` count and that many little-endian `f32` values.

use std::cmp::Ordering;
use std::fmt;

use crate::{Error, Result, float};

/// A borrowed vector of finite floats. Vectors are ordered lexicographically.
#[derive(Clone, Copy)]
pub struct Vector<'a> {
    elements: &'a [[u8; 4]],
}

impl<'a> Vector<'a> {
    /// Returns the length of the vector at the start of `input`, without checking its elements.
    pub fn encoded_len(input: &[u8]) -> Result<usize> {
        split(input).map(|(_, rest)| input.len() - rest.len())
    }

    /// Validates the vector at the start of `input`, and advances `input` past it.
    pub fn decode(input: &mut &'a [u8]) -> Result<Self> {
        let (vector, rest) = split(input)?;
        if !vector.iter().all(f32::is_finite) {
            return Err(corrupt("an element is not a finite number"));
        }
        *input = rest;
        Ok(vector)
    }

    /// Appends the stored form.
    pub fn encode(&self, output: &mut Vec<u8>) {
        output.extend((self.len() as u32).to_le_bytes());
        output.extend(self.elements.as_flattened());
    }

    /// Returns the number of dimensions.
    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// Returns whether the vector has no dimensions.
    pub fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    /// Returns the elements.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = f32> + use<'a> {
        self.elements.iter().map(|bytes| f32::from_le_bytes(*bytes))
    }

    /// Returns the Euclidean length.
    pub fn l2_norm(self) -> f64 {
        self.iter().map(f64::from).fold(0.0, |sum, element| sum + element * element).sqrt()
    }

    /// Returns the Manhattan distance, or `None` if the dimensions differ.
    pub fn l1_distance(self, other: Self) -> Option<f64> {
        self.sum_pairs(other, |a, b| (a - b).abs())
    }

    /// Returns the Euclidean distance, or `None` if the dimensions differ.
    pub fn l2_distance(self, other: Self) -> Option<f64> {
        self.sum_pairs(other, |a, b| (a - b) * (a - b)).map(f64::sqrt)
    }

    /// Returns the inner product, or `None` if the dimensions differ.
    pub fn inner_product(self, other: Self) -> Option<f64> {
        self.sum_pairs(other, |a, b| a * b)
    }

    /// Returns 1 minus the cosine of the angle between the vectors, or `None` if the dimensions
    /// differ. The distance to a vector of zeros is NaN.
    pub fn cosine_distance(self, other: Self) -> Option<f64> {
        let lengths = (self.inner_product(self)? * other.inner_product(other)?).sqrt();
        Some(1.0 - (self.inner_product(other)? / lengths).clamp(-1.0, 1.0))
    }

    /// Sums `term` over the pairs of elements. Like TiDB, it adds in order and in single precision,
    /// so the sum can be infinite or NaN.
    fn sum_pairs(self, other: Self, term: impl Fn(f32, f32) -> f32) -> Option<f64> {
        let pairs = (self.len() == other.len()).then(|| self.iter().zip(other.iter()))?;
        Some(pairs.fold(0.0, |sum, (a, b)| sum + term(a, b)).into())
    }
}

impl Ord for Vector<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().partial_cmp(other.iter()).expect("decoding rejects NaN")
    }
}

impl PartialOrd for Vector<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Vector<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Vector<'_> {}

impl fmt::Display for Vector<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        for (index, element) in self.iter().enumerate() {
            write!(f, "{}{}", if index == 0 { "" } else { "," }, float::positional(element))?;
        }
        f.write_str("]")
    }
}

impl fmt::Debug for Vector<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the vector at the start of `input`, unvalidated, and the bytes after it.
fn split(input: &[u8]) -> Result<(Vector<'_>, &[u8])> {
    let (count, rest) =
        input.split_first_chunk().ok_or_else(|| corrupt("the header is incomplete"))?;
    let elements = rest.as_chunks().0.get(..u32::from_le_bytes(*count) as usize);
    let elements = elements.ok_or_else(|| corrupt("the elements are incomplete"))?;
    Ok((Vector { elements }, &rest[size_of_val(elements)..]))
}

fn corrupt(reason: &'static str) -> Error {
    Error::corrupt("VECTOR", reason)
}
