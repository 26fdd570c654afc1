//! Store labels that an administrator assigns at run time.
//!
//! A store reports its configured labels whenever it registers. Assigned labels are therefore also
//! persisted as a setting, and override the reported ones. Older versions ignore that setting.

use std::collections::BTreeMap;

use types::StoreId;

use crate::{Error, Record, Response, Result, Scheduler, Store, setting_key::SettingKey};

/// The maximum size of a store's assigned labels. It fits dozens of labels of a typical length.
const ASSIGNED_BYTES_MAX: usize = 4096;

type Labels = Vec<(String, String)>;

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
        let mut assigned = self.assigned_labels(id);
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

        self.commit(Record::StorePut(store));
        let pairs: Vec<_> = assigned.iter().map(|(key, value)| format!("{key}={value}")).collect();
        Ok(self.put_setting(SettingKey::StoreLabels(id), pairs.join(",")))
    }

    /// Adds the assigned labels to the metadata that a store has reported.
    pub(crate) fn with_assigned_labels(&self, mut store: Store) -> Store {
        for (key, value) in self.assigned_labels(store.id) {
            set_label(&mut store.labels, &key, &value);
        }
        store
    }

    fn assigned_labels(&self, id: StoreId) -> Labels {
        let Some(text) = self.settings().get(&SettingKey::StoreLabels(id).to_string()) else {
            return Labels::new();
        };
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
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
    if key.is_empty() || !key.bytes().chain(value.bytes()).all(is_allowed) {
        return Err(Error::invalid(format!(
            "invalid label {key:.64}={value:.64}: expected letters, digits, -, _, . or /"
        )));
    }
    Ok(())
}
