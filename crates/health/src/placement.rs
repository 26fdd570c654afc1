//! Reports the failure domains whose loss would stop regions, missing labels and unmet rules.
//!
//! Only the scheduler knows what the rules allow, so its leader builds these findings.

use std::collections::BTreeSet;

use scheduler::{
    Exposure, PlacementReport, RuleWarning, ScheduleConfig, Scheduler, StoreFilter, StoreInfo,
};
use serde::{Deserialize, Serialize};
use types::StoreId;

use crate::{Finding, faults::list, format::count};

/// Marks the finding of a rule that no store can meet.
pub(crate) const UNMET: &str = " with an unmet ";

const LIST_REGIONS: &str = "`tinykv regions --check misplaced` lists the regions";

/// The number of rule warnings in a report. One of TiDB's policies can cause one for each table.
const WARNINGS_MAX: usize = 8;

/// The placement findings in the HTTP API. Fields may be added, but not renamed or removed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    pub(crate) problems: Vec<Finding>,
    pub(crate) notes: Vec<Finding>,
    pub(crate) location_labels: Vec<String>,
    /// Whether labels or rules restrict where replicas can go.
    pub(crate) has_constraints: bool,
    /// Whether this leader has yet to check all regions against those constraints.
    pub(crate) is_unchecked: bool,
    /// The machines on which a quorum depends avoidably. `Machines` has their findings.
    pub(crate) exposed_machines: BTreeSet<String>,
}

impl Placement {
    /// Evaluates the scheduler's last patrol and its stores' labels. Scans no regions.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn of(scheduler: &Scheduler) -> scheduler::Result<Placement> {
        let has_constraints = scheduler.has_placement_constraints();
        let location_labels = scheduler.schedule_config().location_labels.clone();
        let mut placement = Placement { location_labels, has_constraints, ..Placement::default() };
        if let Some(report) = scheduler.placement_report() {
            placement.add_exposures(&report.exposures);
            placement.add_rules(report);
        } else if has_constraints {
            placement.is_unchecked = true;
            placement.problems.push(Finding::new(
                "the scheduler has not checked the placement of all regions yet",
                "wait a few seconds, and start the stores that are down",
            ));
        }

        let stores = scheduler.all_stores(StoreFilter::ExceptTombstone)?.value;
        for (label, ids) in scheduler.missing_labels() {
            placement.add(
                format!("the location label {label} is missing on {}", describe_stores(&ids)),
                format!("run `tinykv stores label ID {label}=VALUE`, or correct the label's name"),
                is_essential(&label, scheduler.schedule_config(), &stores),
            );
        }

        for RuleWarning { message, remedy, is_breach, .. } in
            scheduler.rule_warnings().iter().take(WARNINGS_MAX)
        {
            placement.add(message.clone(), (*remedy).to_owned(), *is_breach);
        }

        let unenforced = scheduler.unenforced_exclusive_stores();
        if !unenforced.is_empty() {
            placement.notes.push(Finding::new(
                format!("an exclusive label is not enforced on {}", describe_stores(&unenforced)),
                "to move other data away, set the label again with `tinykv stores label`",
            ));
        }
        Ok(placement)
    }

    /// Returns whether the placement leaves the cluster healthy.
    pub fn is_healthy(&self) -> bool {
        self.problems.is_empty() && self.exposed_machines.is_empty()
    }

    fn add_exposures(&mut self, exposures: &[Exposure]) {
        for Exposure { label, domain, regions, is_avoidable, repeats_machine, .. } in exposures {
            let Some(label) = label else {
                self.exposed_machines.extend(is_avoidable.then(|| domain.clone()));
                continue;
            };
            if *repeats_machine {
                continue;
            }

            let mut remedy = format!("add a store in another {label} that the rules allow");
            if *is_avoidable {
                remedy += ", unless `tinykv operators` shows that the replicas are moving";
            }
            let regions = count_regions(*regions);
            let message = format!("{regions} would lose quorum if {label} {domain} failed");
            self.add(message, remedy, *is_avoidable);
        }
    }

    fn add_rules(&mut self, report: &PlacementReport) {
        for unmet in &report.unmet {
            let kind = if unmet.is_leader_only { "leader preference" } else { "placement rule" };
            self.add(
                format!("{}{UNMET}{kind}: {}", count_regions(unmet.regions), unmet.reason),
                format!("start or add a matching store, or change the rule; {LIST_REGIONS}"),
                !unmet.is_leader_only,
            );
        }
        if self.has_constraints && report.moving > 0 {
            let message =
                format!("{} moving to meet placement rules", count_regions(report.moving));
            self.notes.push(Finding::new(message, LIST_REGIONS));
        }
    }

    fn add(&mut self, message: String, remedy: String, is_problem: bool) {
        let findings = if is_problem { &mut self.problems } else { &mut self.notes };
        findings.push(Finding::new(message, remedy));
    }
}

/// Returns whether a missing location label defeats the isolation that the cluster asks for.
///
/// Many deployments list `zone,rack,host` and set only some of these labels, which is harmless. An
/// unused first label is a mistake if the stores have no labels, or have one that is not listed.
fn is_essential(label: &str, config: &ScheduleConfig, stores: &[StoreInfo]) -> bool {
    let is_label = |name: &String| name.eq_ignore_ascii_case(label);
    if config.isolation_level.as_ref().is_some_and(is_label) {
        return true;
    }

    let listed = &config.location_labels;
    let is_listed = |key: &String| listed.iter().any(|name| name.eq_ignore_ascii_case(key));
    let keys = || stores.iter().flat_map(|info| &info.store.labels).map(|(key, _)| key);
    listed.first().is_some_and(is_label)
        && !keys().any(is_label)
        && (keys().next().is_none() || !keys().all(is_listed))
}

fn count_regions(regions: u64) -> String {
    count(usize::try_from(regions).unwrap_or(usize::MAX), "region")
}

fn describe_stores(ids: &[StoreId]) -> String {
    let ids: Vec<u64> = ids.iter().map(|id| id.0).collect();
    format!("{} ({})", count(ids.len(), "store"), list(&ids))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use scheduler::{Now, RegionInfo, Store, StoreStats};
    use types::{ApiMode, ClusterId, Peer, PeerId, Region, RegionEpoch, RegionId};

    use super::*;

    /// Evaluates a region on the first three stores, given the zone of each store.
    fn evaluate(zones: &str, labels: &str, isolation_level: Option<&str>) -> Placement {
        let now = |ms| Now { monotonic: Duration::from_millis(ms), wall_ms: 1_000_000 + ms };
        let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
        scheduler.set_schedule_config(ScheduleConfig {
            location_labels: labels.split_terminator(',').map(str::to_owned).collect(),
            isolation_level: isolation_level.map(str::to_owned),
            ..ScheduleConfig::default()
        });
        for (id, zone) in (1..).map(StoreId).zip(zones.chars()) {
            let labels = vec![("zone".to_owned(), zone.to_string())];
            let store = Store { id, address: format!("{id}:1"), labels, ..Store::default() };
            if id == StoreId(1) {
                let _ = scheduler.bootstrap(store.clone(), Vec::new(), ApiMode::V1).unwrap();
            }
            let _ = scheduler.put_store(store).unwrap();
            let stats = StoreStats { store_id: id, ..StoreStats::default() };
            let _ = scheduler.store_heartbeat(now(0), stats).unwrap();
        }

        let peer = |id| Peer { id: PeerId(id), store_id: StoreId(id), ..Peer::default() };
        let peers = (1..=3).map(peer).collect();
        let region =
            Region { id: RegionId(9), epoch: RegionEpoch::FIRST, peers, ..Region::default() };
        let info = RegionInfo { region, leader: Some(peer(1)), ..RegionInfo::default() };
        let _ = scheduler.region_heartbeat(info).unwrap();

        // Only a cluster with constraints needs the evidence of a patrol.
        assert_eq!(Placement::of(&scheduler).unwrap().is_healthy(), labels.is_empty());
        for ms in (0..1000).step_by(100) {
            scheduler.tick(now(ms));
        }
        Placement::of(&scheduler).unwrap()
    }

    #[test]
    fn exposure_is_a_problem_if_it_is_avoidable_or_forbidden() {
        let exposed = "1 region would lose quorum if zone a failed";
        assert_eq!(evaluate("aabc", "zone", None).problems[0].message, exposed);
        assert_eq!(evaluate("aab", "zone", Some("zone")).problems[0].message, exposed);
        assert_eq!(evaluate("aab", "zone", None).notes[0].message, exposed);
        assert!(evaluate("abc", "zone", Some("zone")).is_healthy());
        assert_eq!(evaluate("aab", "", None), Placement::default());
    }

    #[test]
    fn misspelled_label_is_a_problem_and_an_unused_level_is_a_note() {
        let missing =
            |label| format!("the location label {label} is missing on 3 stores (1, 2, 3)");
        assert_eq!(evaluate("abc", "zoen", None).problems[0].message, missing("zoen"));
        assert_eq!(evaluate("abc", "zone,rack", None).notes[0].message, missing("rack"));
        assert!(evaluate("abc", "dc,zone", None).is_healthy());
    }
}
