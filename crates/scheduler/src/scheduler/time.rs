//! Requests for IDs and timestamps, and the effects of clock steps and recovery on other
//! components.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use types::{Seen, StoreId, TimeStamp, timestamp::ClusterTime};

use crate::{
    ClockSource, Error, IdBatch, LogPosition, Now, RecoveryOutcome, Response, Result, Scheduler,
    TimeStep,
    extension::Extension,
    gc::TimeSteps,
    time::{Allocation, IdDraft, Nodes, recovering},
};

impl Scheduler {
    /// Allocates `count` consecutive timestamps with the same physical time and returns the last
    /// one. Timestamps are strictly increasing, even across restarts.
    ///
    /// # Errors
    /// Returns `Invalid` unless `count` is between 1 and `TSO_COUNT_MAX`, and `Busy` if the TSO
    /// would run too far ahead of the clock, or if a new cluster does not know the time yet. Returns
    /// `Recovering` during ID and TSO recovery, and `Exhausted` if the timestamp would overflow.
    pub fn tso(&mut self, now: Now, count: u32) -> Result<Response<TimeStamp>> {
        self.check_recovered()?;
        if !self.time.oracle().is_started() {
            self.start_tso_time(now)?;
        }

        match self.time.allocate(now, count)? {
            Allocation::Done(response) => Ok(response),
            Allocation::NeedsWindow(window) => {
                self.commit(window);
                self.time.allocate_in_new_window(now, count)
            }
        }
    }

    /// Allocates `count` consecutive, cluster-wide unique IDs. A count of 0 is treated as 1.
    ///
    /// # Errors
    /// Returns `Recovering` during ID and TSO recovery, and `Exhausted` if no IDs are left.
    pub fn alloc_id(&mut self, count: u32) -> Result<Response<IdBatch>> {
        let mut draft = self.time.draft_ids(self.position);
        let batch = draft.allocate(count);
        self.commit_ids(draft);
        batch
    }

    /// Reports that the log is durable up to `position`, so that timestamps can avoid a window that
    /// still waits for a slow disk.
    pub fn report_durable(&mut self, position: LogPosition) {
        self.time.report_durable(position);
    }

    /// Records a node's wall clock in Unix milliseconds. Ignores unknown nodes. Followers may call
    /// this too.
    pub fn report_clock(&mut self, now: Now, source: ClockSource, clock_ms: u64) {
        self.time.report_clock(Nodes::new(&self.members, &self.stores), now, source, clock_ms);
    }

    /// Starts to compare clocks. A new leader calls this with its own address.
    pub fn start_clock_comparison(&mut self, now: Now, address: &str) {
        self.time.set_local_address(address);
        self.review_clocks(now);
    }

    /// Returns how many milliseconds new timestamps are ahead of the machines' clocks, or `None` if
    /// no majority agrees on the time.
    pub fn timestamp_offset_ms(&self, now: Now) -> Option<i64> {
        self.time.timestamp_offset_ms(now)
    }

    /// Returns the time by which stores expire keys. Unlike a timestamp, it needs no write to the log.
    pub fn cluster_time(&mut self, now: Now) -> ClusterTime {
        // The report of the store that asks may complete a majority.
        if self.time.is_review_due(now) || !self.time.cluster_time(now).is_confirmed {
            self.review_clocks(now);
        }
        self.time.cluster_time(now)
    }

    /// Returns the address of each reporting node, and how many milliseconds its clock is ahead of
    /// the reference clock.
    pub fn clock_offsets_ms(&self, now: Now) -> BTreeMap<String, i64> {
        self.time.clock_offsets_ms(Nodes::new(&self.members, &self.stores), now)
    }

    /// Returns the recorded steps, oldest first.
    pub fn time_steps(&self) -> Vec<TimeStep> {
        TimeSteps.get(&self.settings)
    }

    /// Starts recovery, blocking ID and timestamp allocation until the stores have reported. Must
    /// be called after loading a scheduler from disk and before serving requests. Does not block if
    /// no stores are registered.
    pub fn start_id_tso_recovery(&mut self, now: Now) {
        if self.time.start_recovery(&self.cluster, now) {
            self.maybe_finish_recovery(now);
        }
    }

    /// Blocks allocation briefly if this scheduler needs the stores' clocks to know the time. A new
    /// leader calls this instead of starting recovery if its log is known to be current.
    pub fn wait_for_clocks(&mut self, now: Now) {
        self.time.wait_for_clocks(Nodes::new(&self.members, &self.stores), now);
    }

    /// Takes the recovery outcome. Returns `None` if there has been no new outcome since the last
    /// call.
    pub fn take_recovery_outcome(&mut self) -> Option<RecoveryOutcome> {
        self.time.take_recovery_outcome()
    }

    /// Handles a store's high-water marks. A store reports them whenever it reconnects to the
    /// scheduler, and need not be registered to do so.
    ///
    /// # Errors
    /// Returns `Invalid` if the reported ID or timestamp is implausibly high.
    pub fn report_seen(&mut self, now: Now, store: StoreId, seen: Seen) -> Result<Response<()>> {
        let seen = self.time.report_seen(store, seen)?;
        if self.cluster.bootstrapped {
            let records = self.time.recover_key_mode(&self.cluster, &self.stores, store, seen);
            self.commit_all(records);
            self.commit_all(self.gc.recover_safe_point(seen.safe_point));
        }

        if self.time.has_finished_recovery() {
            self.catch_up(now, Vec::new());
        } else {
            self.maybe_finish_recovery(now);
        }
        Ok(Response { value: (), after: LogPosition::default() })
    }

    /// Returns `Recovering` while the stores may still report IDs or timestamps that the log does
    /// not cover.
    pub fn check_recovered(&self) -> Result<()> {
        if self.is_recovering() { Err(recovering(self.position)) } else { Ok(()) }
    }

    /// Returns whether recovery is in progress, so that no IDs or timestamps are allocated.
    pub fn is_recovering(&self) -> bool {
        self.time.is_recovering()
    }

    pub(super) fn tick_time(&mut self, now: Now) {
        if self.time.is_review_due(now) {
            self.review_clocks(now);
        }
        self.maybe_finish_recovery(now);

        let window = self.time.next_window(now);
        self.commit_all(window);
        self.commit_all(self.time.next_correction(now));
    }

    pub(super) fn commit_ids(&mut self, mut draft: IdDraft) {
        self.commit_all(draft.take_records());
        self.time.finish_draft(draft, self.position);
    }

    /// Tells the clients of the other components that the log has lost records.
    pub(super) fn on_stale_log(&mut self) {
        self.etcd.mark_stale();
        // The log may lack range deletions too. Readers wait until this record is durable.
        let _ = self.record_history_gap();
        // It may also lack a longer life time.
        self.commit(crate::gc::keep_all_versions());
    }

    /// Finishes recovery if all stores have reported or the deadline has passed.
    fn maybe_finish_recovery(&mut self, now: Now) {
        if !self.time.can_finish_recovery(Nodes::new(&self.members, &self.stores), now) {
            return;
        }

        self.review_clocks(now);
        if let Some(unreported) = self.time.finish_recovery(Nodes::new(&self.members, &self.stores))
        {
            self.catch_up(now, unreported);
            if let Some(skipped) = self.time.skip_unconfirmed_timestamps(now) {
                self.record_time_step(skipped);
            }
        }
        self.commit(self.time.wake_up_record());
    }

    /// Advances the ID allocator and the TSO past the reported values, if necessary.
    fn catch_up(&mut self, now: Now, unreported: Vec<StoreId>) {
        if let Some(skipped) = self.time.catch_up(now, unreported) {
            self.record_time_step(skipped);
            self.on_stale_log();
        }
    }

    /// Chooses the TSO time for this leader's first timestamp.
    fn start_tso_time(&mut self, now: Now) -> Result<()> {
        self.review_clocks(now);
        if self.time.awaits_first_majority(Nodes::new(&self.members, &self.stores), now) {
            return Err(Error::Busy {
                reason: "a new cluster waits until a majority of its machines agree on the time; \
                         start the missing nodes, and check their clocks",
            });
        }

        self.gc.reset_clock();
        if let Some(skipped) = self.time.startup_gap(now) {
            self.record_time_step(skipped);
        }
        Ok(())
    }

    /// Updates the reference clock, and steps TSO time if a step is due.
    fn review_clocks(&mut self, now: Now) {
        if self.time.review_clocks(Nodes::new(&self.members, &self.stores), now) {
            self.step_tso_time(now);
        }
    }

    /// Steps TSO time forward to the reference clock. GC barriers keep their remaining TTLs.
    fn step_tso_time(&mut self, now: Now) {
        let old_seconds = self.expire_service_safe_points(now);

        self.record_time_step(self.time.lag(now));
        self.time.step(now);
        self.gc.reset_clock();

        let new_seconds = self.ttl_clock_seconds(now);
        self.commit_all(self.gc.shift_barriers(old_seconds, new_seconds));
    }

    /// Persists that TSO time skips a span. This must precede the first timestamp after the span.
    fn record_time_step(&mut self, skipped: Range<Duration>) {
        let Some(step) = self.gc.add_time_step(&self.settings, skipped.start, skipped.end) else {
            return;
        };
        self.commit(step);
        // Without a window, a restart could resume before the step, and GC would wait for its end.
        self.commit_all(self.time.window_for(skipped.end));
    }
}
