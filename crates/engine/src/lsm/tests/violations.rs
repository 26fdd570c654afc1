//! Plants violations of a version's invariants, in memory and in files with valid checksums.

use super::*;
use crate::lsm::{
    invariants::check_invariants, manifest::Manifest, run::Slice, table::TableRecord,
};

/// Returns an engine with two SSTs in its bottom run, and their slices.
fn two_ssts() -> (Fixture, [Slice; 2]) {
    let mut fixture = Fixture::new(&options());
    fixture.put(10..50);
    fixture.put(60..100);
    fixture.check();
    let slices = fixture.runs().bottom().slices.to_vec();
    (fixture, slices.try_into().unwrap())
}

#[track_caller]
fn assert_violation(fixture: &Fixture, cf: ColumnFamily, slices: Vec<Slice>, expected: &str) {
    let mut version = ColumnFamily::ALL.map(|_| Runs::new(Vec::new()));
    version[cf as usize] = Runs::new(vec![slices]);
    let violation = check_invariants(&version, &fixture.lsm.core.files).unwrap_err();
    assert!(violation.contains(expected), "{violation}");
}

/// Writes the file `name` as a copy of the manifest whose bottom run consists of `records`.
fn write_manifest(dir: &Path, name: &str, records: Vec<TableRecord>) {
    let path = dir.join("MANIFEST");
    let mut manifest = Manifest::decode(&fs::read(&path).unwrap(), &path).unwrap();
    let run = records.into_iter().map(|record| (record, KeyRange::all()));
    manifest.0[CF as usize].runs = vec![run.collect()];
    fs::write(dir.join(name), manifest.encode()).unwrap();
}

#[test]
fn slices_must_be_sorted_and_disjoint() {
    let (fixture, [first, second]) = two_ssts();
    let part = first.clip(&range(49..50)).unwrap();
    assert_violation(&fixture, CF, vec![first.clone(), part], "does not end before");
    assert_violation(&fixture, CF, vec![second, first], "does not end before");
}

#[test]
fn slice_must_be_a_part_of_its_sst() {
    let (fixture, [mut slice, _]) = two_ssts();
    for (range, expected) in [
        (range(20..20), "empty or unbounded"),
        (KeyRange::new(key(20), ""), "empty or unbounded"),
        (range(9..20), "exceeds the keys"),
        (range(10..20), "marked as whole"),
    ] {
        slice.range = range;
        assert_violation(&fixture, CF, vec![slice.clone()], expected);
    }
}

#[test]
fn sst_must_fit_its_engine() {
    let (fixture, [slice, _]) = two_ssts();
    assert_violation(&fixture, ColumnFamily::Lock, vec![slice.clone()], "belongs to column family");
    assert_violation(&Fixture::new(&options()), CF, vec![slice], "unallocated");
}

#[test]
fn invalid_manifest_fails_the_open_and_deletes_no_sst() {
    let (Fixture { lsm, dir, .. }, slices) = two_ssts();
    let [first, second] = slices.map(|slice| slice.table.record.clone());
    drop(lsm);

    for records in [
        vec![second, first.clone()],
        vec![first.clone(), first.clone()],
        vec![TableRecord { properties: Arc::default(), ..first.clone() }],
        vec![TableRecord { id: u64::MAX, ..first }],
    ] {
        write_manifest(dir.path(), "MANIFEST", records);
        let error = Lsm::open(&Environment::real(), dir.path(), &options()).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{error}");
        assert_eq!(files(&dir.path().join("tables")).len(), 2);
    }
}

#[test]
fn invalid_stage_is_discarded() {
    let (fixture, slices) = two_ssts();
    let [first, second] = slices.map(|slice| slice.table.record.clone());
    write_manifest(fixture.dir.path(), "STAGE-sorted", vec![first.clone(), second.clone()]);
    write_manifest(fixture.dir.path(), "STAGE-unsorted", vec![second, first]);

    let mut fixture = fixture.reopen();
    assert_eq!(fixture.lsm.staged(), ["sorted"]);
    fixture.check();
}

#[test]
fn unsorted_input_of_an_sst_is_an_error() {
    let fixture = Fixture::new(&options());

    // The two keys go to separate SSTs, and then to the same one.
    for sst_bytes in [1, u64::MAX] {
        let mut entries = [2, 1].into_iter().map(|n| Ok(put_entry(key(n), key(n), 1)));
        let output = Output::upper(CF, sst_bytes);
        let error = write_tables(&fixture.lsm.core.files, output, &mut entries).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    }
}
