//! The tests of TinyKV course project 2B, with the original names, inputs and expected values.
//!
//! The original tests use threads and real time. These tests are deterministic and run in virtual
//! time, with the same 50 ms tick. Set `COURSE_FROM` and `COURSE_SEEDS` to choose the first seed
//! and the number of seeds. The `course` module lists the other differences.

use crate::course::{Course, Settings, generic::GenericTest};
use types::StoreId;

#[test]
fn test_basic_2b() {
    GenericTest { clients: 1, ..GenericTest::NONE }.run();
}

#[test]
fn test_concurrent_2b() {
    GenericTest { clients: 5, ..GenericTest::NONE }.run();
}

#[test]
fn test_unreliable_2b() {
    GenericTest { clients: 5, unreliable: true, ..GenericTest::NONE }.run();
}

#[test]
fn test_one_partition_2b() {
    let mut course = Course::new(1, 5, Settings::default());
    let leader = course.leader("").0;
    let mut others: Vec<u64> = (1..=5).filter(|store| *store != leader).collect();
    let minority = others.split_off(2);
    let majority = [leader, others[0], others[1]];

    // With the leader in the majority partition, clients are unaffected.
    course.partition(&majority, &minority);
    course.must_put("k1", "v1");
    course.must_get("k1", "v1");
    for store in &minority {
        course.must_have_none(*store, "k1");
    }
    course.heal();

    // With the leader in the minority partition, the majority elects a new leader. The old leader
    // misses the new write.
    let majority = [others[1], minority[0], minority[1]];
    let minority = [leader, others[0]];
    course.partition(&minority, &majority);
    course.must_get("k1", "v1");
    course.must_put("k1", "changed");
    for store in minority {
        assert_eq!(
            course.cluster.value(StoreId(store), types::Cf::Default, "k1").as_deref(),
            Some(&b"v1"[..])
        );
    }
    course.heal();

    // After the partition heals, the old leader catches up.
    course.must_put("k2", "v2");
    course.must_get("k2", "v2");
    course.must_have(leader, "k2", "v2");
    course.must_have(leader, "k1", "changed");
}

#[test]
fn test_many_partitions_one_client_2b() {
    GenericTest { clients: 1, partitions: true, ..GenericTest::NONE }.run();
}

#[test]
fn test_many_partitions_many_clients_2b() {
    GenericTest { clients: 5, partitions: true, ..GenericTest::NONE }.run();
}

#[test]
fn test_persist_one_client_2b() {
    GenericTest { clients: 1, crash: true, ..GenericTest::NONE }.run();
}

#[test]
fn test_persist_concurrent_2b() {
    GenericTest { clients: 5, crash: true, ..GenericTest::NONE }.run();
}

#[test]
fn test_persist_concurrent_unreliable_2b() {
    GenericTest { clients: 5, unreliable: true, crash: true, ..GenericTest::NONE }.run();
}

#[test]
fn test_persist_partition_2b() {
    GenericTest { clients: 5, crash: true, partitions: true, ..GenericTest::NONE }.run();
}

#[test]
fn test_persist_partition_unreliable_2b() {
    let network = GenericTest { unreliable: true, partitions: true, ..GenericTest::NONE };
    GenericTest { clients: 5, crash: true, ..network }.run();
}
