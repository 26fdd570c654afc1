//! Checks that `raft::MUTANTS` lists exactly the `mutant!` switches in the source.

use std::collections::BTreeSet;

/// Mutants in the Raft core that can only be detected by simulating whole stores with their disks.
/// They are listed in `raftstore::MUTANTS` instead.
const STORE_LEVEL_MUTANTS: [&str; 1] = ["leader_ignores_disk_stall"];

#[test]
fn mutant_table_matches_source() {
    let mut switches = BTreeSet::new();
    for file in std::fs::read_dir("src").unwrap() {
        let path = file.unwrap().path();
        if path.is_dir() {
            continue;
        }
        let text = std::fs::read_to_string(path).unwrap();
        for rest in text.split("mutant!(\"").skip(1) {
            let switch = rest.split('"').next().unwrap();
            if !STORE_LEVEL_MUTANTS.contains(&switch) {
                switches.insert(switch.to_owned());
            }
        }
    }
    let table: Vec<String> = raft::MUTANTS.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(
        table,
        switches.into_iter().collect::<Vec<_>>(),
        "MUTANTS must list every switch once, in sorted order"
    );
    assert!(table.len() >= 15);
}
