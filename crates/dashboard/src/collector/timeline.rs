//! The recent events. Each topic has its own bound, so a storm of region events cannot evict the
//! store events.

use std::collections::BTreeMap;

use proto::internal::{ConsoleEvent, console_event::Topic};

/// The recent events that this member recorded or copied from other members.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// The events of each topic by time and ID, each with its sequence number.
    topics: BTreeMap<Topic, BTreeMap<(u64, u64), Entry>>,
    /// The number of events that were ever inserted.
    sequence: u64,
}

type Entry = (u64, ConsoleEvent);

impl Timeline {
    /// Adds an event, unless it is a duplicate. If its topic is full, drops the topic's oldest
    /// event.
    pub(crate) fn insert(&mut self, event: ConsoleEvent) {
        let capacity = capacity(event.topic());
        let events = self.topics.entry(event.topic()).or_default();
        events.entry((event.at_ms, event.id)).or_insert_with(|| {
            self.sequence += 1;
            (self.sequence, event)
        });
        if events.len() > capacity {
            events.pop_first();
        }
    }

    /// Returns all events, newest first.
    pub(crate) fn newest_first(&self) -> Vec<&ConsoleEvent> {
        let mut events: Vec<_> = self.entries().map(|(_, event)| event).collect();
        events.sort_unstable_by_key(|event| std::cmp::Reverse((event.at_ms, event.id)));
        events
    }

    /// Returns the oldest event of each topic that is full. Earlier events may have been dropped.
    pub(crate) fn oldest_of_full_topics(&self) -> impl Iterator<Item = &ConsoleEvent> {
        let full = self.topics.iter().filter(|(topic, events)| events.len() == capacity(**topic));
        full.filter_map(|(_, events)| events.values().next()).map(|(_, event)| event)
    }

    /// Returns up to `limit` events that were inserted after `sequence`, and advances `sequence`.
    pub(crate) fn after(&self, sequence: &mut u64, limit: usize) -> Vec<ConsoleEvent> {
        if self.sequence <= *sequence {
            return Vec::new();
        }
        let mut newer: Vec<_> = self.entries().filter(|(nth, _)| *sequence < *nth).collect();
        newer.sort_unstable_by_key(|(nth, _)| *nth);
        newer.truncate(limit);
        *sequence = newer.last().map_or(self.sequence, |(nth, _)| *nth);
        newer.into_iter().map(|(_, event)| event.clone()).collect()
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.topics.values().flat_map(BTreeMap::values)
    }
}

fn capacity(topic: Topic) -> usize {
    match topic {
        Topic::Operator | Topic::Region => 1000,
        Topic::Store | Topic::Scheduler => 500,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at_ms: u64, topic: Topic) -> ConsoleEvent {
        ConsoleEvent { at_ms, topic: topic.into(), ..ConsoleEvent::default() }
    }

    #[test]
    fn region_events_do_not_evict_store_events() {
        let mut timeline = Timeline::default();
        timeline.insert(event(1, Topic::Store));
        for at_ms in 2..5000 {
            timeline.insert(event(at_ms, Topic::Region));
        }
        let times: Vec<u64> = timeline.newest_first().iter().map(|event| event.at_ms).collect();
        assert!(times.into_iter().eq((4000..5000).rev().chain([1])));
        assert!(timeline.oldest_of_full_topics().eq([&event(4000, Topic::Region)]));
    }

    #[test]
    fn members_that_copy_from_each_other_converge() {
        let mut members = [Timeline::default(), Timeline::default()];
        for at_ms in 0..1500 {
            members[at_ms as usize % 2].insert(event(at_ms, Topic::Region));
        }
        let mut cursors = [0, 0];
        let mut copied = 0;
        for round in 0..20 {
            let events = members[round % 2].after(&mut cursors[round % 2], 400);
            copied = events.len();
            for event in events {
                members[1 - round % 2].insert(event);
            }
        }
        assert_eq!(copied, 0);
        assert_eq!(members[0].newest_first(), members[1].newest_first());
        assert_eq!(members[0].newest_first().last().unwrap().at_ms, 500);
    }
}
