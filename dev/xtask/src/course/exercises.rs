//! The exercises, and the wrong answers that their tests must reject.

/// A function that the student writes again.
pub(super) struct Exercise {
    pub(super) name: &'static str,
    /// The target of `make` whose tests need the function.
    pub(super) target: &'static str,
    pub(super) file: &'static str,
    pub(super) function: &'static str,
    pub(super) mistakes: &'static [Mistake],
}

/// A plausible wrong answer, which replaces `from` with `to` in the original body.
pub(super) struct Mistake {
    /// The start of the rule that the tests must report.
    pub(super) rule: &'static str,
    pub(super) from: &'static str,
    pub(super) to: &'static str,
}

const fn violates(rule: &'static str, from: &'static str, to: &'static str) -> Mistake {
    Mistake { rule, from, to }
}

pub(super) const EXERCISES: [Exercise; 13] = [
    Exercise {
        name: "get",
        target: "project1",
        file: "crates/storage/src/read.rs",
        function: "get",
        mistakes: &[
            violates(
                "The three column families",
                "get_unexpired(cf,",
                "get_unexpired(Cf::Default,",
            ),
            violates("A value with a TTL", "get_unexpired", "get_stored"),
            violates("In every API mode", "Ok(value)", "Ok(value.filter(|it| !it.is_empty()))"),
        ],
    },
    Exercise {
        name: "scan",
        target: "project1",
        file: "crates/storage/src/read.rs",
        function: "for_each_pair",
        mistakes: &[
            violates("A forward scan", "= options.limit;", "= options.limit.saturating_add(1);"),
            violates(
                "A scan returns at most `limit` pairs",
                "if range.is_empty() || options.limit == 0 {",
                "let options = ScanOptions { limit: options.limit.max(1), ..options }; \
                 if range.is_empty() {",
            ),
            violates("A reverse scan", "iter.seek_to_last()", "iter.seek_to_first()"),
            violates(
                "A value with a TTL",
                "if let Some(pair) = self.pair(&*iter, options)? {",
                "{ let Some(pair) = self.pair(&*iter, options)? else { break };",
            ),
        ],
    },
    Exercise {
        name: "vote",
        target: "project2a",
        file: "crates/raft/src/election.rs",
        function: "on_vote",
        mistakes: &[
            violates("A node votes once per term", "self.vote = from;", ""),
            violates("Only a granted vote", "self.reset_election_timeout();", ""),
            violates("A voter grants a repeated request", "self.vote == from ||", ""),
            violates(
                "A voter compares the terms",
                "self.log.is_up_to_date(last_index, last_term)?",
                "last_index >= self.log.last_index()",
            ),
            violates(
                "Only a granted vote",
                "if !granted {",
                "if !granted { self.reset_election_timeout();",
            ),
        ],
    },
    Exercise {
        name: "commit-index",
        target: "project2a",
        file: "crates/raft/src/replication.rs",
        function: "advance_commit",
        mistakes: &[
            violates(
                "An entry of an earlier term",
                "quorum_index < leader.term_start_index",
                "false",
            ),
            violates(
                "The leader commits an entry when a majority",
                "leader.get(id).map_or(0, |progress| progress.matched)",
                "leader.get(id).map_or(0, |progress| progress.next - 1)",
            ),
            violates(
                "The leader counts towards the quorum only",
                "|progress| progress.matched",
                "|it| if id == self.config.id { self.log.last_index() } else { it.matched }",
            ),
        ],
    },
    Exercise {
        name: "respond",
        target: "project2b",
        file: "crates/raftstore/src/peer/ready.rs",
        function: "respond",
        mistakes: &[
            violates("A write gets the result", "pop_proposal(index)", "pop_proposal(u64::MAX)"),
            violates("A write fails with NotLeader", "(index, term);", "(index, proposed_term);"),
            violates("A write fails with NotLeader", "Err(self.not_leader())", "continue"),
        ],
    },
    Exercise {
        name: "snapshot",
        target: "project2c",
        file: "crates/raft/src/snapshot.rs",
        function: "restore",
        mistakes: &[
            violates("A snapshot's configuration", "self.conf = meta.conf.clone();", ""),
            violates(
                "A snapshot whose last entry",
                "if self.log.match_term(meta.index, meta.term)?",
                "if false",
            ),
            violates("A snapshot whose last entry", "self.record_peer_commit(meta.index);", ""),
            violates(
                "A follower ignores a snapshot",
                "meta.index <= self.log.quorum_committed()",
                "false",
            ),
        ],
    },
    Exercise {
        name: "transfer",
        target: "project3a",
        file: "crates/raft/src/transfer.rs",
        function: "advance_transfer",
        mistakes: &[
            violates(
                "The leader brings a lagging target",
                "self.is_eligible_transferee(transfer, peer)",
                "true",
            ),
            violates(
                "The leader sends TimeoutNow only",
                "has_acked && matched == last",
                "has_acked",
            ),
            violates("The leader accepts proposals until", "transfer.transferee = Some(peer);", ""),
            violates("A leader keeps its lease", "leader.sent_timeout_now = true;", ""),
        ],
    },
    Exercise {
        name: "split",
        target: "project3b",
        file: "crates/raftstore/src/admin/split.rs",
        function: "split_regions",
        mistakes: &[
            violates("The regions cover", "children[0].start.clone()", "parent.range.end.clone()"),
            violates("The regions cover", ", end.clone()", ", parent.range.end.clone()"),
            violates("The version of all regions", "children.len() as u64", "1"),
            violates("A child has new peers", "Member { id: *id, ..*peer }", "*peer"),
        ],
    },
    Exercise {
        name: "balance",
        target: "project3c",
        file: "crates/scheduler/src/schedule/balance/region.rs",
        function: "target",
        mistakes: &[
            violates("Store loads must differ", "margin(region.weight())", "0"),
            violates(
                "Store loads must differ",
                "view.fill(source, -margin)",
                "view.fill(source, 0)",
            ),
            violates("A region is not moved", "view.is_stable(region, &fit, source)", "true"),
            violates(
                "The balancer does not move a replica to a host",
                "view.can_replace(region, &fit, source, to)",
                "region.region.peer_on(to).is_none()",
            ),
        ],
    },
    Exercise {
        name: "version",
        target: "project4a",
        file: "crates/txn/src/reader.rs",
        function: "change_for",
        mistakes: &[
            violates("A read sees the newest", "seek(read.version)", "seek(TimeStamp::MAX)"),
            violates("A read sees the newest", "read.sees(&write)", "write.kind == WriteKind::Put"),
            violates("A read skips rollback", "read.sees(&write)", "true"),
        ],
    },
    Exercise {
        name: "prewrite",
        target: "project4b",
        file: "crates/txn/src/commands/prewrite/classic.rs",
        function: "prewrite_optimistic",
        mistakes: &[
            violates(
                "A newer lock blocks",
                "Some(lock) =>",
                "Some(lock) if lock.start_ts > start_ts => {} Some(lock) =>",
            ),
            violates("A retried prewrite", "if lock.start_ts == start_ts", "if false"),
            violates("Dirty write", "self.reader.load_lock_for(key, start_ts)?", "None::<Lock>"),
            violates("Lost update", "self.check_write_conflict(key)?", "None"),
            violates("An insert fails", "self.check_constraints(mutation, key)?;", ""),
        ],
    },
    Exercise {
        name: "commit",
        target: "project4b",
        file: "crates/txn/src/commands/actions.rs",
        function: "record_commit",
        mistakes: &[
            violates(
                "A commit replaces locks",
                "put_write(key, commit_ts,",
                "put_write(key, lock.start_ts,",
            ),
            violates("A commit replaces locks", "new(kind, lock.start_ts)", "new(kind, commit_ts)"),
            violates("A commit replaces locks", "short_value: lock.short_value,", ""),
            violates("The commit timestamp must be", "commit_ts < lock.min_commit_ts", "false"),
        ],
    },
    Exercise {
        name: "txn-status",
        target: "project4c",
        file: "crates/txn/src/commands/check_txn_status.rs",
        function: "check_missing_lock",
        mistakes: &[
            violates("The status of a committed", "record.commit_ts()", "None"),
            violates("An unknown transaction", "!self.rollback_if_not_exist", "false"),
            violates(
                "An unknown transaction",
                "actions::rollback_missing(changes, reader, key, start_ts, other_lock, overlapped, true)?;",
                "",
            ),
            violates(
                "A status check leaves another",
                "actions::rollback_missing(",
                "if other_lock.is_some() { changes.delete_lock(key); } actions::rollback_missing(",
            ),
        ],
    },
];
