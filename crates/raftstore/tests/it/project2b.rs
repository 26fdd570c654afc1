//! The tests of TinyKV course project 2B, with the original names, inputs and expected values.
//!
//! The original tests use threads and real time. These tests are deterministic and run in virtual
//! time, with the same 50 ms tick. Set `COURSE_FROM` and `COURSE_SEEDS` to choose the first seed
//! and the number of seeds. The `course` module lists the other differences.

use crate::course::{Course, SECOND, Settings, check_rule, generic::GenericTest};
use raftstore::{
    store::{RequestKind, Token},
    testing::Outcome,
};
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

#[test]
fn rules_of_respond() {
    let mut course = Course::new(1, 3, Settings::default());
    course.advance(SECOND);
    let (leader, region) = (course.leader(""), course.region(""));
    let put = |course: &mut Course, key| (key, course.cluster.put(leader, &region, key, "1"));

    // The second entry is still uncommitted when the first one is applied.
    let first = put(&mut course, "a");
    course.advance(10);
    let puts = [first, put(&mut course, "b")];
    let rule = "A write gets the result of its own entry.";
    check_rule(rule, &responses(&mut course, &puts), &["put a → ok", "put b → ok"]);

    // The next leader writes its empty entry and `x` at the indexes of these puts.
    course.cluster.isolated.insert(leader);
    let puts = [put(&mut course, "c"), put(&mut course, "d")];
    course.wait("another store leads", |course| course.leader("") != leader);
    course.must_put("x", "1");
    course.cluster.isolated.clear();
    let rule = "A write fails with NotLeader if an entry of another term has replaced it.";
    let expected = ["put c → not leader of region 1", "put d → not leader of region 1"];
    check_rule(rule, &responses(&mut course, &puts), &expected);

    let leader = course.leader("");
    let children = vec![course.cluster.split_child(&region, "m")];
    course.cluster.request(leader, &region, RequestKind::Split { children });
    let puts = [("z", course.cluster.put(leader, &region, "z", "1"))];
    let rule = "A write that follows a split in the log fails with EpochNotMatch.";
    check_rule(rule, &responses(&mut course, &puts), &["put z → region epoch does not match"]);
}

/// Waits for the responses to the puts of the given keys, and formats them.
fn responses(course: &mut Course, puts: &[(&str, Token)]) -> Vec<String> {
    course.advance(SECOND);
    let line = |(key, token): &(&str, Token)| match course.cluster.outcomes.get(token) {
        Some(Outcome::Written(_)) => format!("put {key} → ok"),
        Some(Outcome::Error(error)) => format!("put {key} → {error}"),
        Some(other) => format!("put {key} → {other:?}"),
        None => format!("put {key} → no response"),
    };
    puts.iter().map(line).collect()
}
