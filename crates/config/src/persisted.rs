//! Restores settings from the data directory: the API mode, the zones, and the number of stores and
//! scheduler members. Users do not have to repeat these settings on restart.
//!
//! Explicit settings are never overridden. If an explicit setting contradicts the data directory,
//! startup fails with an explanation.

use std::path::Path;

use engine::data_dir::{self, Identity, Owner};
use runtime::real::RealFs;
use types::Code;

use super::{
    Config, LoadError, Loaded, NodeSettings, Origin, Problem, saved_zones, scheduler_dir, store_dir,
};

/// The file that marks the data directory of a bare `tinykv-server` that has become standalone. The
/// subdirectories do not tell, because a separate scheduler has the same default directory.
pub const STANDALONE_MARKER: &str = "STANDALONE";

/// The number of nodes in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PersistedNodes {
    /// The number of scheduler members.
    pub schedulers: usize,
    /// The number of stores.
    pub stores: usize,
}

impl PersistedNodes {
    /// Counts the nodes in `node.data-dir`. An in-memory configuration has none.
    pub fn of(config: &Config) -> PersistedNodes {
        PersistedNodes::count(&read_identities(config))
    }

    fn count(found: &[Identity]) -> PersistedNodes {
        let stores = found.iter().filter(|node| matches!(node.owner, Owner::Store { .. })).count();
        PersistedNodes { schedulers: found.len() - stores, stores }
    }
}

impl Loaded {
    /// Fills in unset settings from the data in `node.data-dir`, and warns about nodes in that
    /// directory that will not be started. This reads a few small files.
    pub fn recall(&mut self) {
        let data = self.config.node.data_dir.clone();
        let found = read_identities(&self.config);
        self.apply_persisted(&data, &found);

        let omitted = self.omitted_nodes(PersistedNodes::count(&found), |persisted| persisted);
        self.warnings.extend(omitted);
    }

    /// Checks that this process can be a complete cluster by itself.
    ///
    /// # Errors
    /// Returns an error if a setting names the members of another cluster, or if the process would
    /// start no majority of the nodes in its data directory.
    pub fn check_self_contained(&self) -> Result<(), LoadError> {
        let mut problems =
            self.omitted_nodes(PersistedNodes::of(&self.config), |persisted| persisted / 2 + 1);

        let scheduler = &self.config.scheduler;
        for (setting, names_others) in [
            ("scheduler.join", !scheduler.join.is_empty()),
            ("scheduler.initial-cluster", scheduler.initial_cluster.len() > 1),
        ] {
            if names_others {
                problems.push(Problem {
                    code: Code::InvalidSetting,
                    origin: Some(self.origin(setting)),
                    message: format!("{setting} would make this local cluster join another one"),
                    remedy: Some(
                        "remove the setting, or run a node with `tinykv start`".to_owned(),
                    ),
                });
            }
        }

        if problems.is_empty() { Ok(()) } else { Err(LoadError { problems }) }
    }

    /// Returns a problem for each kind of node of which too few are started. `required` maps the
    /// persisted number to the minimum.
    fn omitted_nodes(&self, nodes: PersistedNodes, required: fn(usize) -> usize) -> Vec<Problem> {
        let node = &self.config.node;
        let mut problems = Vec::new();
        for (kind, started, persisted) in [
            ("schedulers", node.schedulers, nodes.schedulers),
            ("stores", node.stores, nodes.stores),
        ] {
            if started >= required(persisted).min(persisted) {
                continue;
            }
            problems.push(Problem {
                code: Code::InvalidSetting,
                origin: Some(self.origin(&format!("node.{kind}"))),
                message: format!(
                    "{} holds {persisted} {kind}, and starting only {started} can leave the \
                     cluster without a quorum",
                    node.data_dir.display()
                ),
                remedy: Some(format!(
                    "omit the number to start all {kind}; if you have removed the others from \
                     the cluster, move their subdirectories away"
                )),
            });
        }
        problems
    }

    fn apply_persisted(&mut self, data: &Path, found: &[Identity]) {
        let PersistedNodes { schedulers, stores } = PersistedNodes::count(found);

        let is_unset = self.origin("node.zones") == Origin::Default;
        let zones = if is_unset && stores > 0 { saved_zones(&self.config) } else { Vec::new() };

        let mut set = |name: &'static str, change: &dyn Fn(&mut Config)| {
            if matches!(self.origin(name), Origin::Default | Origin::Detected(_)) {
                change(&mut self.config);
                let explanation = format!("from the data directory {}", data.display());
                self.origins.insert(name, Origin::Detected(explanation));
            }
        };

        if let Some(identity) = found.first() {
            set("storage.api", &|config| config.storage.api = identity.api_mode);
        }
        if stores > 1 {
            set("node.stores", &|config| config.node.stores = stores.max(config.node.zones.len()));
        }
        if !zones.is_empty() {
            set("node.zones", &|config| config.node.zones.clone_from(&zones));
            set("replication.location-labels", &|config| {
                config.replication.location_labels = vec![NodeSettings::ZONE_LABEL.to_owned()];
            });
        }
        if schedulers > 1 {
            set("node.schedulers", &|config| config.node.schedulers = schedulers);
        }

        self.record_origins();
    }
}

/// Reads the identity of each node in `node.data-dir`. Read errors are ignored here and reported
/// during startup.
fn read_identities(config: &Config) -> Vec<Identity> {
    if config.is_in_memory() {
        return Vec::new();
    }
    let data = &config.node.data_dir;
    let fs = RealFs::new();
    let identity = |dir: &Path| data_dir::read_identity(&fs, dir).ok().flatten();
    let stores = (0..).map_while(|nth| identity(&store_dir(data, nth)));
    let others = (1..).map_while(|nth| identity(&scheduler_dir(data, nth)));
    identity(&scheduler_dir(data, 0)).into_iter().chain(others).chain(stores).collect()
}

#[cfg(test)]
mod tests {
    use engine::Kind;
    use types::{ApiMode, ClusterId, StoreId};

    use super::{
        super::{Base, Flag, Sources, load},
        *,
    };

    #[test]
    fn persisted_settings_apply_unless_overridden() {
        let identity = |owner| Identity { cluster_id: ClusterId(7), api_mode: ApiMode::V2, owner };
        let store = |id| identity(Owner::Store { id: StoreId(id), engine: Kind::Lsm });
        let scheduler = |id| identity(Owner::Scheduler { id });
        let found = [scheduler(1), scheduler(9), store(1), store(4), store(5)];
        let restored = |flags: &[(&str, &str)], found: &[Identity]| {
            let flags = flags.iter().map(|(name, value)| Flag::new("--x", *name, *value)).collect();
            let mut loaded = load(Sources { flags, ..Sources::new(Base::Dev) }).unwrap();
            loaded.apply_persisted(Path::new("d"), found);
            let Config { storage, node, .. } = &loaded.config;
            let origin = loaded.origin("storage.api").to_string();
            (storage.api, [node.schedulers, node.stores], origin)
        };

        let known = "detected: from the data directory d".to_owned();
        assert_eq!(restored(&[], &found), (ApiMode::V2, [2, 3], known.clone()));

        let flags = [("storage.api", "v1"), ("node.stores", "1")];
        let overridden = (ApiMode::V1, [2, 1], "flag --x".to_owned());
        assert_eq!(restored(&flags, &found), overridden);

        let new = (ApiMode::V1, [1, 1], "default".to_owned());
        assert_eq!(restored(&[], &[]), new);
    }
}
