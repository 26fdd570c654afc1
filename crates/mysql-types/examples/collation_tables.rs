//! Generates the weight tables of the collations from Unicode's data files and SQL results.
//!
//! `src/collation/tables/README.md` names the files, and describes the commands and the layout.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    error::Error,
    fs,
    path::Path,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The weights of each listed code point.
type Table = BTreeMap<u32, Vec<u16>>;

/// The number of code points in a page of a table.
const PAGE_LEN: usize = 128;
/// MySQL keeps at most this many weights of a character.
const WEIGHTS_MAX: usize = 8;

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["unicode", unicode_data, derived_age, allkeys_400, allkeys_900] => {
            write_unicode_tables(unicode_data, derived_age, allkeys_400, allkeys_900)
        }
        ["gbk", weights] => write("gbk-chinese.bin", &gbk_chinese(&read(weights)?)?),
        ["gb18030", weights] => write("gb18030-chinese.bin", &gb18030_chinese(&read(weights)?)?),
        _ => Err("expected `unicode UnicodeData.txt DerivedAge.txt allkeys-4.0.0.txt \
                  allkeys-9.0.0.txt`, `gbk weights.txt` or `gb18030 weights.txt`"
            .into()),
    }
}

/// Writes the tables of the Unicode collations, given the paths of their sources.
fn write_unicode_tables(
    unicode_data: &str,
    derived_age: &str,
    allkeys_400: &str,
    allkeys_900: &str,
) -> Result<()> {
    let general = general(&read(unicode_data)?, &read(derived_age)?)?;

    // `unicode_ci` covers only the Basic Multilingual Plane. It treats the one character with too
    // many weights, U+FDFA, as unlisted.
    let mut uca_400 = primary_weights(&read(allkeys_400)?, "4.0.0")?;
    uca_400.retain(|code, weights| *code <= 0xffff && nonzero(weights).len() <= WEIGHTS_MAX);

    // TiDB's `0900_ai_ci` treats all code points after CJK Extension E as unassigned.
    let mut uca_900 = primary_weights(&read(allkeys_900)?, "9.0.0")?;
    uca_900.retain(|code, _| *code <= 0x2_cea1);

    write("general.bin", &general)?;
    write("uca-4.0.0.bin", &uca_400)?;
    write("uca-9.0.0.bin", &uca_900)
}

fn read(path: &str) -> Result<String> {
    Ok(fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?)
}

fn write(name: &str, table: &Table) -> Result<()> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/collation/tables");
    Ok(fs::write(directory.join(name), encode(table))?)
}

/// Returns the trimmed fields of each line of a Unicode data file, without comments.
fn records(file: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = file.lines().filter_map(|line| line.split('#').next());
    lines.map(|line| line.split(';').map(str::trim).collect())
}

fn hex(digits: &str) -> Result<u32> {
    Ok(u32::from_str_radix(digits, 16).map_err(|error| format!("{digits:?}: {error}"))?)
}

/// Returns the primary weights of the single characters in an `allkeys.txt`.
fn primary_weights(allkeys: &str, version: &str) -> Result<Table> {
    if !allkeys.lines().any(|line| line.strip_prefix("@version ") == Some(version)) {
        return Err(format!("expected the allkeys.txt of UCA {version}").into());
    }
    let mut table = Table::new();
    for record in records(allkeys) {
        // Skip directives and contractions.
        let [code, elements] = record[..] else { continue };
        if code.contains(['@', ' ']) {
            continue;
        }
        // An element looks like `[.1C47.0020.0002]`, or has `*` as its first mark.
        let primaries = elements.split('[').skip(1).map(|element| {
            Ok(hex(element.get(1..5).ok_or("truncated collation element")?)? as u16)
        });
        table.insert(hex(code)?, primaries.collect::<Result<_>>()?);
    }
    Ok(table)
}

fn nonzero(weights: &[u16]) -> Vec<u16> {
    weights.iter().copied().filter(|weight| *weight != 0).collect()
}

/// Returns the weights of `general_ci` that differ from their code points. A character weighs as
/// much as the capital of its base letter, according to Unicode 3.0.
fn general(unicode_data: &str, derived_age: &str) -> Result<Table> {
    let mut in_unicode_3 = BTreeSet::new();
    for record in records(derived_age) {
        if let [range, "1.1" | "2.0" | "2.1" | "3.0"] = record[..] {
            let (first, last) = range.split_once("..").unwrap_or((range, range));
            in_unicode_3.extend(hex(first)?..=hex(last)?.min(0xffff));
        }
    }
    let mut bases = BTreeMap::new();
    let mut capitals = BTreeMap::new();
    for record in records(unicode_data) {
        let [code, _, category, _, _, decomposition, .., capital, _, _] = record[..] else {
            continue;
        };
        let code = hex(code)?;
        if !in_unicode_3.contains(&code) {
            continue;
        }
        // Only letters with case lose their accents. A decomposition with a tag is not canonical.
        if matches!(category, "Lu" | "Ll" | "Lt")
            && !decomposition.starts_with('<')
            && let Some((base, _accent)) = decomposition.split_once(' ')
        {
            bases.insert(code, hex(base)?);
        }
        if !capital.is_empty() && in_unicode_3.contains(&hex(capital)?) {
            capitals.insert(code, hex(capital)?);
        }
    }
    // Unicode 4.0 changed the capital of the lunate sigma.
    capitals.insert('ϲ'.into(), 'Σ'.into());
    // MySQL equates the sharp s with one S, and treats the Cyrillic short I as a letter of its own.
    capitals.insert('ß'.into(), 'S'.into());
    bases.retain(|code, _| !['Й', 'й'].map(u32::from).contains(code));

    let mut table = Table::new();
    for code in in_unicode_3 {
        let mut base = code;
        while let Some(next) = bases.get(&base) {
            base = *next;
        }
        let weight = capitals.get(&base).copied().unwrap_or(base);
        if weight != code {
            table.insert(code, vec![u16::try_from(weight)?]);
        }
    }
    Ok(table)
}

/// Returns the two-byte weights in the output of `gbk_weights.sql`.
fn gbk_chinese(output: &str) -> Result<Table> {
    let mut records = records(output);
    let mut table = Table::new();
    for code in ('\0'..='\u{ffff}').map(u32::from) {
        let weight = match records.next().as_deref() {
            Some(&[listed, weight]) if hex(listed)? == code => u16::try_from(hex(weight)?)?,
            _ => return Err(format!("expected the weight of U+{code:04X}").into()),
        };
        if weight > 0xff {
            table.insert(code, vec![weight]);
        }
    }
    Ok(table)
}

/// Returns the weights in the output of `gb18030_weights.sql`.
fn gb18030_chinese(output: &str) -> Result<Table> {
    let entry = |record: Vec<&str>| {
        let [code, weight] = record[..] else {
            return Err(format!("expected a code point and a weight, found {record:?}").into());
        };
        let weight = hex(weight)?;
        Ok((hex(code)?, vec![(weight >> 16) as u16, weight as u16]))
    };
    records(output).map(entry).collect()
}

/// Returns the file for a table.
fn encode(table: &Table) -> Vec<u8> {
    let pages: BTreeSet<usize> = table.keys().map(|code| *code as usize / PAGE_LEN).collect();
    let page_count = pages.last().map_or(0, |last| last + 1);
    let mut words = vec![0; 1 + page_count];
    words[0] = page_count;
    for page in pages {
        words[1 + page] = words.len();
        words.resize(words.len() + PAGE_LEN, 0);
    }
    let pool_start = words.len() * size_of::<u32>();
    let mut pool = Vec::new();
    for (code, weights) in table {
        let kept = nonzero(&weights[..weights.len().min(WEIGHTS_MAX)]);
        let slot = words[1 + *code as usize / PAGE_LEN] + *code as usize % PAGE_LEN;
        words[slot] = (pool_start + pool.len()) << 8 | size_of_val(&kept[..]);
        pool.extend(kept.into_iter().flat_map(u16::to_be_bytes));
    }
    words.into_iter().flat_map(|word| (word as u32).to_le_bytes()).chain(pool).collect()
}
