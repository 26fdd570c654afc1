//! Store labels that an administrator assigns at run time, and exclusive labels.
//!
//! A store reports its configured labels whenever it registers. Assigned labels are therefore also
//! persisted as a setting, and override the reported ones.
//!
//! A store with an *exclusive* label holds only the replicas of rules that name that label. Earlier
//! releases ignored these labels, and an upgrade must not drain a store. A setting therefore lists
//! the stores that have gained such a label since, and only those are exclusive.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
};

use types::StoreId;

use super::{StoreContext, Stores};
use crate::{
    Error, Record, Result, Selector, Store,
    cluster::Cluster,
    extension::{Extension, Settings, decode_list, decode_pairs, encode_list},
};

/// The maximum size of a store's assigned labels. It fits dozens of labels of a typical length.
const ASSIGNED_BYTES_MAX: usize = 4096;

type Labels = Vec<(String, String)>;

/// The labels that were assigned to a store, as in `zone=a,rack=2`.
pub(crate) struct AssignedLabels(pub(crate) StoreId);

impl Extension for AssignedLabels {
    const NAME: &'static str = "store-labels-";
    type Stored = String;
    type Value = Labels;
    type Error = Infallible;

    fn encode(labels: &Self::Value) -> String {
        encode_list(labels.iter().map(|(key, value)| format!("{key}={value}")))
    }

    fn decode(text: &String) -> Result<Self::Value, Infallible> {
        Ok(decode_pairs(text, '=').collect())
    }

    fn key(&self) -> String {
        format!("{}{}", Self::NAME, self.0)
    }
}

/// The stored form of [`ExclusiveStores`], as in `1,4`.
pub(crate) struct ExclusiveStoreIds;

impl Extension for ExclusiveStoreIds {
    const NAME: &'static str = "exclusive-stores";
    type Stored = String;
    type Value = BTreeSet<StoreId>;
    type Error = Infallible;

    fn encode(stores: &Self::Value) -> String {
        encode_list(stores)
    }

    fn decode(text: &String) -> Result<Self::Value, Infallible> {
        Ok(decode_list(text).map(StoreId).collect())
    }
}

/// The stores whose exclusive labels are enforced.
#[derive(Debug)]
pub(crate) struct ExclusiveStores(BTreeSet<StoreId>);

impl ExclusiveStores {
    pub(crate) fn load(settings: &Settings) -> ExclusiveStores {
        ExclusiveStores(ExclusiveStoreIds.get(settings))
    }

    /// Returns whether a rule may place replicas on `store`.
    pub(crate) fn admits(&self, selector: &Selector, store: &Store) -> bool {
        selector.matches(store)
            && (!self.0.contains(&store.id) || selector.names_exclusive_labels(store))
    }
}

/// Returns whether PD keeps ordinary data off a store with this label.
pub(crate) fn is_exclusive((key, value): &(String, String)) -> bool {
    let is = |name| key.eq_ignore_ascii_case(name);
    !value.is_empty()
        && (key.starts_with('$')
            || is("exclusive")
            || is("specialUse")
            || (is("engine") && value != "tikv"))
}

impl Stores {
    /// Evaluates a call of [`crate::Scheduler::label_store`].
    pub(crate) fn label_store(
        &self,
        cluster: &Cluster,
        settings: &Settings,
        id: StoreId,
        changes: &BTreeMap<String, String>,
    ) -> Result<Vec<Record>> {
        let mut store = self.check_reporting(cluster, id)?.store.clone();
        let mut assigned = AssignedLabels(id).get(settings);
        for (key, value) in changes {
            check_label(key, value)?;
            set_label(&mut store.labels, key, value);
            set_label(&mut assigned, key, value);

            let bytes: usize = assigned.iter().map(|(key, value)| key.len() + value.len()).sum();
            if bytes > ASSIGNED_BYTES_MAX {
                return Err(Error::invalid(format!(
                    "the labels of store {id} exceed {ASSIGNED_BYTES_MAX} bytes"
                )));
            }
        }

        let mut records = Vec::new();
        if changes.clone().into_iter().any(|label| is_exclusive(&label)) {
            records.push(self.make_exclusive(settings, id));
        }
        records.push(Record::StorePut(store));
        records.push(AssignedLabels(id).put(&assigned));
        Ok(records)
    }

    /// Returns the stores whose exclusive labels have no effect, because they predate an upgrade.
    pub(crate) fn unenforced_exclusive_stores(
        &self,
        context: StoreContext<'_>,
        settings: &Settings,
    ) -> Vec<StoreId> {
        let enforced = ExclusiveStoreIds.get(settings);
        let is_labelled = |id: &StoreId| self.known[id].store.labels.iter().any(is_exclusive);
        self.health(context)
            .up_stores()
            .filter(|id| is_labelled(id) && !enforced.contains(id))
            .collect()
    }

    /// Makes a store exclusive if its new metadata adds an exclusive label.
    pub(crate) fn review_exclusive_labels(
        &self,
        settings: &Settings,
        store: &Store,
    ) -> Option<Record> {
        let old = self.known.get(&store.id).map_or(&[][..], |known| &known.store.labels);
        let has_new = store.labels.iter().any(|label| is_exclusive(label) && !old.contains(label));
        has_new.then(|| self.make_exclusive(settings, store.id))
    }

    fn make_exclusive(&self, settings: &Settings, id: StoreId) -> Record {
        let mut stores = ExclusiveStoreIds.get(settings);
        stores.retain(|store| self.known.contains_key(store));
        stores.insert(id);

        ExclusiveStoreIds.put(&stores)
    }
}

/// Adds the assigned labels to the metadata that a store has reported.
pub(crate) fn with_assigned_labels(settings: &Settings, mut store: Store) -> Store {
    for (key, value) in AssignedLabels(store.id).get(settings) {
        set_label(&mut store.labels, &key, &value);
    }
    store
}

/// Sets or removes a label. Keys are case-insensitive, as they are in replica placement.
fn set_label(labels: &mut Labels, key: &str, value: &str) {
    labels.retain(|(known, _)| !known.eq_ignore_ascii_case(key));
    if !value.is_empty() {
        labels.push((key.to_owned(), value.to_owned()));
    }
}

fn check_label(key: &str, value: &str) -> Result<()> {
    if value.is_empty() {
        return Ok(());
    }
    // TiDB chooses the protocol for a store by this label.
    if key.eq_ignore_ascii_case("engine") {
        return Err(Error::invalid("the label engine is reserved"));
    }

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    let name = key.strip_prefix('$').unwrap_or(key);
    if name.is_empty() || !name.bytes().chain(value.bytes()).all(is_allowed) {
        return Err(Error::invalid(format!(
            "invalid label {key:.64}={value:.64}: expected letters, digits, -, _, . or /"
        )));
    }
    Ok(())
}
