//! A list of JSON values in one buffer, for a column of documents.

use super::Json;

/// A list of valid JSON values. Reading a value does not validate it again.
#[derive(Debug, Default)]
pub struct JsonList {
    /// The stored forms of the values.
    data: Vec<u8>,
    ends: Vec<usize>,
}

impl JsonList {
    /// Appends a copy of `value`.
    pub fn push(&mut self, value: Json<'_>) {
        value.encode(&mut self.data);
        self.ends.push(self.data.len());
    }

    /// Returns the value at `index`, which must exist.
    #[inline]
    pub fn get(&self, index: usize) -> Json<'_> {
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        Json { code: self.data[start], body: &self.data[start + 1..self.ends[index]] }
    }

    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns whether the list has no values.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the total [size](Json::size) of the values.
    #[inline]
    pub fn data_len(&self) -> usize {
        self.data.len()
    }

    /// Returns the memory usage in bytes.
    pub fn memory(&self) -> usize {
        self.data.capacity() + self.ends.capacity() * size_of::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JsonBuf;

    #[test]
    fn values_of_every_length_survive_a_copy_and_a_list() {
        let texts = Vec::from_iter((0..200).map(|len| format!("\"{}\"", "x".repeat(len))));
        let mut list = JsonList::default();
        for text in &texts {
            let copy = JsonBuf::parse(text.as_bytes()).unwrap().as_json().to_buf();
            list.push(copy.as_json());
        }

        assert_eq!(Vec::from_iter((0..list.len()).map(|at| list.get(at).to_string())), texts);
        assert_eq!(list.data_len(), (0..list.len()).map(|at| list.get(at).size()).sum::<usize>());
    }
}
