//! Placement rules in PD's JSON format, and their notation on the command line.

use std::fmt;

use clap::{Args, value_parser};
use serde::{Deserialize, Serialize};
use types::KeyRange;

use crate::cli::CliError;

/// The replicas that a placement asks for.
#[derive(Debug, Args)]
pub(super) struct RuleArgs {
    /// Total number of voters [default: replication.max-replicas, or all listed voters if more].
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..))]
    replicas: Option<u8>,
    /// Keep all replicas, including learners, on these stores.
    #[arg(long = "in", value_name = "LABELS", value_parser = parse_labels)]
    within: Option<Labels>,
    /// Keep the leader on these stores. It counts towards --voters with the same labels.
    #[arg(long, value_name = "LABELS", value_parser = parse_labels)]
    leader: Option<Labels>,
    /// Keep N of the voters on these stores. May be repeated.
    #[arg(long, value_name = "N:LABELS", value_parser = parse_replicas)]
    voters: Vec<(u32, Labels)>,
    /// Like --voters, but these voters lead only if no other voter can.
    #[arg(long, value_name = "N:LABELS", value_parser = parse_replicas)]
    followers: Vec<(u32, Labels)>,
    /// Add N replicas that do not vote. May be repeated.
    #[arg(long, value_name = "N[:LABELS]", value_parser = parse_replicas)]
    learners: Vec<(u32, Labels)>,
    /// Never put two voters into one failure domain of this location label.
    #[arg(long, value_name = "LABEL")]
    isolation: Option<String>,
    /// Failure domains to spread over, largest first [default: replication.location-labels].
    #[arg(long, value_name = "LABEL,...", value_delimiter = ',')]
    location_labels: Vec<String>,
}

/// The cluster's replication settings.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Defaults {
    max_replicas: u32,
    location_labels: String,
}

/// A rule group with its rules.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Bundle {
    pub(super) group_id: String,
    pub(super) group_index: i64,
    pub(super) group_override: bool,
    pub(super) rules: Vec<Rule>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Rule {
    pub(super) id: String,
    index: i64,
    r#override: bool,
    pub(super) start_key: String,
    pub(super) end_key: String,
    role: String,
    count: u32,
    label_constraints: Labels,
    location_labels: Vec<String>,
    isolation_level: String,
}

/// Constraints that a store must all satisfy.
type Labels = Vec<Constraint>;

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
struct Constraint {
    key: String,
    op: String,
    values: Vec<String>,
}

impl RuleArgs {
    /// Returns the rules for `range`.
    pub(super) fn build(
        &self,
        range: &KeyRange,
        defaults: &Defaults,
    ) -> Result<Vec<Rule>, CliError> {
        let leader = Vec::from_iter(self.leader.clone().map(|labels| (1, labels)));
        let mut voters = self.voters.clone();
        if let Some((count, _)) = voters.iter_mut().find(|(_, on)| Some(on) == self.leader.as_ref())
        {
            *count -= 1;
        }

        let listed: u32 = leader.iter().chain(&voters).chain(&self.followers).map(|(n, _)| n).sum();
        let total = self.replicas.map_or(defaults.max_replicas.max(listed), u32::from);
        if listed > total {
            let message = format!("the options place {listed} voters, but --replicas is {total}");
            return Err(CliError::usage(message).with_remedy("raise or omit --replicas"));
        }
        voters.push((total - listed, Labels::new()));
        voters.retain(|(count, _)| *count > 0);

        // An isolation level must be one of the rule's own location labels.
        let mut location_labels = self.location_labels.clone();
        if let Some(level) = self.isolation.as_ref().filter(|_| location_labels.is_empty()) {
            location_labels = defaults.location_labels.split(',').map(str::to_owned).collect();
            if !location_labels.contains(level) {
                location_labels = vec![level.clone()];
            }
        }

        let mut rules = Vec::new();
        for (role, replicas) in [
            ("leader", &leader),
            ("voter", &voters),
            ("follower", &self.followers),
            ("learner", &self.learners),
        ] {
            let isolation = self.isolation.as_ref().filter(|_| role != "learner");
            for (count, labels) in replicas {
                rules.push(Rule {
                    id: format!("{}-{role}", rules.len() + 1),
                    start_key: hex::encode(&range.start),
                    end_key: hex::encode(&range.end),
                    role: role.to_owned(),
                    count: *count,
                    label_constraints: self
                        .within
                        .iter()
                        .flatten()
                        .chain(labels)
                        .cloned()
                        .collect(),
                    location_labels: location_labels.clone(),
                    isolation_level: isolation.cloned().unwrap_or_default(),
                    ..Rule::default()
                });
            }
        }
        Ok(rules)
    }
}

impl Rule {
    pub(super) fn range(&self) -> KeyRange {
        let bound = |text: &str| hex::decode(text).unwrap_or_default();
        KeyRange::new(bound(&self.start_key), bound(&self.end_key))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&health::format::count(self.count as usize, &self.role))?;
        for Constraint { key, op, values } in &self.label_constraints {
            let sign = if matches!(op.as_str(), "notIn" | "notExists") { "!=" } else { "=" };
            let values = if values.is_empty() { "*".to_owned() } else { values.join(",") };
            write!(f, " {key}{sign}{values}")?;
        }
        if !self.isolation_level.is_empty() {
            write!(f, " (one per {})", self.isolation_level)?;
        }
        Ok(())
    }
}

/// Parses `N` or `N:LABELS`.
fn parse_replicas(text: &str) -> Result<(u32, Labels), &'static str> {
    let (count, labels) = match text.split_once(':') {
        Some((count, labels)) => (count, parse_labels(labels)?),
        None => (text, Labels::new()),
    };
    let count = count.parse::<u8>().ok().filter(|count| *count > 0);
    Ok((count.ok_or("expected a positive count and labels, such as 2:zone=a")?.into(), labels))
}

/// Parses constraints such as `zone=a,b,disk!=*`. An item without `=` adds a value to the last key.
fn parse_labels(text: &str) -> Result<Labels, &'static str> {
    const EXPECTED: &str = "expected labels such as zone=a,b or zone!=c,disk=*";
    let mut labels = Labels::new();
    for item in text.split(',').map(str::trim) {
        let Some((key, value)) = item.split_once('=') else {
            let last = labels.last_mut().filter(|last| !last.values.is_empty());
            last.ok_or(EXPECTED)?.values.push(item.to_owned());
            continue;
        };
        let (key, op, values) = match (key.strip_suffix('!'), value) {
            (None, "*") => (key, "exists", Vec::new()),
            (Some(key), "*") => (key, "notExists", Vec::new()),
            (None, _) => (key, "in", vec![value.to_owned()]),
            (Some(key), _) => (key, "notIn", vec![value.to_owned()]),
        };
        labels.push(Constraint { key: key.to_owned(), op: op.to_owned(), values });
    }

    // A malformed exclusion would match every store, and so go unnoticed.
    let is_invalid = |word: &String| word.is_empty() || word.contains([' ', '=', '!', '*']);
    if labels.iter().any(|label| is_invalid(&label.key) || label.values.iter().any(is_invalid)) {
        return Err(EXPECTED);
    }
    Ok(labels)
}
