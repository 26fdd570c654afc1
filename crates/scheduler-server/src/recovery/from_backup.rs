//! Adds a backup's keyspaces and policies to a rebuilt scheduler.
//!
//! This happens before the scheduler's first start. Otherwise, it could remove replicas that a
//! placement rule requires, or give an old keyspace's ID to a new keyspace.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
};

use client::shell::policy::{Policies, PolicyKind};
use scheduler::{
    Keyspace, Now, RuleBundle, Scheduler, StoreCheck,
    etcd::{Op, Put, Txn},
};
use types::Bytes;

use crate::{
    http_api::{parse_bundle, parse_label_rule},
    service::resource_groups,
};

/// The scheduler state in a backup of the same cluster.
#[derive(Clone, Debug, Default)]
pub struct BackedUp {
    /// The keyspaces, which may include DEFAULT.
    pub keyspaces: Vec<client::Keyspace>,
    /// The placement rules, label rules and resource groups.
    pub policies: Policies,
}

impl BackedUp {
    /// Adds the state to `scheduler`, or returns the reason why an item was rejected.
    pub(super) fn add_to(self, scheduler: &mut Scheduler, now: Now) -> Result<(), String> {
        for keyspace in self.keyspaces {
            let client::Keyspace { id, name, state, config, .. } = keyspace;
            scheduler
                .restore_keyspace(now, Keyspace { id, name, state, config, ..Keyspace::default() })
                .map_err(|error| format!("cannot restore keyspace {id}: {error}"))?;
        }
        let mut bundles = BTreeMap::new();
        for ((kind, id), definition) in self.policies {
            add_policy(scheduler, &mut bundles, now, kind, &id, definition)
                .map_err(|error| format!("cannot restore {kind} {id:?}: {error}"))?;
        }

        // Groups may be valid only together. The stores get their labels when they register.
        let _ = scheduler
            .put_checked_rule_bundles(bundles, StoreCheck::Skip)
            .map_err(|error| format!("cannot restore the placement rules: {error}"))?;
        Ok(())
    }
}

/// Adds a group of placement rules to `bundles`, and any other policy to `scheduler`.
fn add_policy(
    scheduler: &mut Scheduler,
    bundles: &mut BTreeMap<String, RuleBundle>,
    now: Now,
    kind: PolicyKind,
    id: &str,
    definition: Bytes,
) -> Result<(), Box<dyn Error>> {
    // No response has to wait for the log, because the caller writes a snapshot.
    match kind {
        PolicyKind::PlacementRules => {
            let (id, bundle) = parse_bundle(str::from_utf8(&definition)?)?;
            bundles.insert(id, bundle);
        }
        PolicyKind::LabelRule => {
            let rule = parse_label_rule(str::from_utf8(&definition)?)?;
            let _ = scheduler.patch_label_rules(now, vec![rule], BTreeSet::new())?;
        }
        PolicyKind::ResourceGroup => {
            let key = format!("{}{id}", resource_groups::ROOT).into();
            let put = Put { key, value: Some(definition), lease: Some(0), prev_kv: false };
            let txn = Txn { success: vec![Op::Put(put)], ..Txn::default() };
            scheduler.etcd_txn(now, None, &txn)?.value.result?;
        }
        _ => return Err("this kind of policy is not supported".into()),
    }
    Ok(())
}
