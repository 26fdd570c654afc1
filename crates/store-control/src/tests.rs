//! Tests of rules that a store and the scheduler must agree on.

#[test]
fn merge_barriers_are_the_initial_region_boundaries() {
    for api in [types::ApiMode::V1, types::ApiMode::V1Ttl, types::ApiMode::V2] {
        let initial = storage::identity::bootstrap_ranges(api);
        for range in &storage::identity::bootstrap_ranges(types::ApiMode::V2)[1..] {
            assert_eq!(scheduler::is_merge_barrier(api, &range.start), initial.contains(range));
        }
    }
}
