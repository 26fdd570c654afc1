//! Store labels that an administrator assigns at run time, and exclusive labels.
//!
//! A store reports its configured labels whenever it registers. Assigned labels are therefore also
//! persisted as a setting, and override the reported ones. Older versions ignore that setting.
//!
//! A store with an *exclusive* label holds only the replicas of rules that name that label. Earlier
//! releases ignored these labels, and an upgrade must not drain a store. A setting therefore lists
//! the stores that have gained such a label since, and only those are exclusive.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
};

use types::StoreId;

use crate::{
    Error, Record, Response, Result, Scheduler, Selector, Store,
    extension::{Extension, decode_list, decode_pairs, encode_list},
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

impl Scheduler {
    /// Assigns labels to a store, and keeps its other labels. An empty value removes a label, but
    /// the store reports a configured label again when it next registers.
    ///
    /// # Errors
    /// Returns `StoreNotFound` or `StoreTombstone` if the store is unknown or removed, and
    /// `Invalid` if a label is invalid or the labels are too large.
    pub fn label_store(
        &mut self,
        id: StoreId,
        changes: &BTreeMap<String, String>,
    ) -> Result<Response<()>> {
        let mut store = self.cluster.check_reporting_store(id)?.store.clone();
        let mut assigned = AssignedLabels(id).get(self.settings());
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

        if changes.clone().into_iter().any(|label| is_exclusive(&label)) {
            self.make_exclusive(id);
        }
        self.commit(Record::StorePut(store));
        self.commit(AssignedLabels(id).put(&assigned));
        Ok(self.cluster_response(()))
    }

    /// Adds the assigned labels to the metadata that a store has reported.
    pub(crate) fn with_assigned_labels(&self, mut store: Store) -> Store {
        for (key, value) in AssignedLabels(store.id).get(self.settings()) {
            set_label(&mut store.labels, &key, &value);
        }
        store
    }

    /// Returns the stores whose exclusive labels have no effect, because they predate an upgrade.
    pub fn unenforced_exclusive_stores(&self) -> Vec<StoreId> {
        let ExclusiveStores(enforced) = self.exclusive_stores();
        let is_labelled =
            |id: &StoreId| self.cluster.stores[id].store.labels.iter().any(is_exclusive);
        self.health().up_stores().filter(|id| is_labelled(id) && !enforced.contains(id)).collect()
    }

    pub(crate) fn exclusive_stores(&self) -> ExclusiveStores {
        ExclusiveStores(ExclusiveStoreIds.get(self.settings()))
    }

    /// Makes a store exclusive if its new metadata adds an exclusive label.
    pub(crate) fn review_exclusive_labels(&mut self, store: &Store) {
        let old = self.cluster.stores.get(&store.id).map_or(&[][..], |known| &known.store.labels);
        if store.labels.iter().any(|label| is_exclusive(label) && !old.contains(label)) {
            self.make_exclusive(store.id);
        }
    }

    fn make_exclusive(&mut self, id: StoreId) {
        let ExclusiveStores(mut stores) = self.exclusive_stores();
        stores.retain(|store| self.cluster.stores.contains_key(store));
        stores.insert(id);

        self.commit(ExclusiveStoreIds.put(&stores));
    }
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
