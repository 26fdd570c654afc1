//! Lookup in the generated weight tables. `examples/collation_tables.rs` writes the tables, and
//! `tables/README.md` describes their sources and layout.

/// The number of code points in a page of a table.
const PAGE_LEN: usize = 128;

/// A map from characters to their weights.
#[derive(Clone, Copy)]
pub(super) struct Table(&'static [u8]);

pub(super) static GB18030_CHINESE: Table = Table(include_bytes!("tables/gb18030-chinese.bin"));
pub(super) static GBK_CHINESE: Table = Table(include_bytes!("tables/gbk-chinese.bin"));
pub(super) static GENERAL: Table = Table(include_bytes!("tables/general.bin"));
pub(super) static UCA_400: Table = Table(include_bytes!("tables/uca-4.0.0.bin"));
pub(super) static UCA_900: Table = Table(include_bytes!("tables/uca-9.0.0.bin"));

impl Table {
    /// Returns the big-endian weights of a code point, or `None` if the table does not list it. An
    /// ignorable character is listed with no weights.
    #[inline]
    pub(super) fn get(self, code: u32) -> Option<&'static [u8]> {
        let page = code as usize / PAGE_LEN;
        let slot = code as usize % PAGE_LEN;
        if self.word(0)? <= page {
            return None;
        }
        let entry = self.word(self.word(1 + page)? + slot)?;
        let offset = entry >> 8;
        let len = entry & 0xff;
        Some(&self.0[offset..offset + len])
    }

    /// Returns the word at `index`, or `None` if the word is zero.
    #[inline]
    fn word(self, index: usize) -> Option<usize> {
        let (words, _) = self.0.as_chunks::<4>();
        Some(u32::from_le_bytes(words[index]) as usize).filter(|word| *word != 0)
    }
}
