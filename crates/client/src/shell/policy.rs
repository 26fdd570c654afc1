//! Reads and writes *policies*: the resource groups, placement rules and label rules that TiDB keeps
//! in the scheduler. A backup copies them in the forms that PD's API uses.

use std::{collections::BTreeMap, fmt};

use futures_util::future::BoxFuture;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, kv_client::KvClient};
use serde_json::{Value, json};
use types::{
    Bytes, Code,
    key::{prefix_end, successor},
};

use super::{Client, admin::Method};
use crate::{Error, Result};

const LABEL_RULES: &str = "/pd/api/v1/config/region-label/rules";
const RULE_BUNDLES: &str = "/pd/api/v1/config/placement-rule";

/// The etcd prefix of the resource groups of all keyspaces.
const RESOURCE_GROUPS: &str = "resource_group/";

/// The rule group whose rule `default` shows the cluster's replication settings.
const DEFAULT_RULE_GROUP: &str = "pd";

/// The number of resource groups per request. A group has at most 1,000 bytes.
const GROUPS_PER_PAGE: i64 = 512;

/// The definitions of policies, by kind and ID.
pub type Policies = BTreeMap<(PolicyKind, String), Bytes>;

/// The kind of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum PolicyKind {
    /// A resource group. The ID is its etcd key below `resource_group/`, and the definition is the
    /// key's value.
    ResourceGroup = 0,
    /// A group of placement rules, as a JSON bundle.
    PlacementRules = 1,
    /// A region label rule, as JSON.
    LabelRule = 2,
}

impl PolicyKind {
    /// Returns the kind with the discriminant `byte`, if there is one.
    pub fn from_byte(byte: u8) -> Option<PolicyKind> {
        let all = [PolicyKind::ResourceGroup, PolicyKind::PlacementRules, PolicyKind::LabelRule];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }
}

impl fmt::Display for PolicyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PolicyKind::ResourceGroup => "resource group",
            PolicyKind::PlacementRules => "placement rule group",
            PolicyKind::LabelRule => "label rule",
        })
    }
}

impl Client {
    /// Returns whether `key` exists in the scheduler's etcd API. The command line uses it for a hint.
    #[doc(hidden)]
    pub async fn has_etcd_key(&self, key: &Bytes) -> Result<bool> {
        let rpc = self.inner.scheduler.call_with_failover(|channel| {
            let request = RangeRequest { key: key.clone(), count_only: true, ..Default::default() };
            async move { KvClient::new(channel).range(request).await }
        });
        Ok(rpc.await?.count > 0)
    }

    /// Returns the cluster's policies. Labels with a TTL are omitted, because they belong to a
    /// running job. The rule group `pd` is omitted while it only shows the replication settings.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or rejects a request.
    pub async fn policies(&self) -> Result<Policies> {
        let mut policies = Policies::new();
        for mut rule in self.get_list(LABEL_RULES).await? {
            let Some(labels) = rule.get_mut("labels").and_then(Value::as_array_mut) else {
                continue;
            };
            labels.retain(|label| label["ttl"].is_null());
            if !labels.is_empty()
                && let Some(id) = rule["id"].as_str()
            {
                policies.insert((PolicyKind::LabelRule, id.to_owned()), rule.to_string().into());
            }
        }

        let bundles = self.get_list(RULE_BUNDLES).await?;
        for bundle in bundles.into_iter().filter_map(without_settings) {
            if let Some(id) = bundle["group_id"].as_str() {
                policies
                    .insert((PolicyKind::PlacementRules, id.to_owned()), bundle.to_string().into());
            }
        }

        self.add_resource_groups(&mut policies).await?;
        Ok(policies)
    }

    /// Creates or replaces a policy, or removes it if `definition` is `None`. Requires the `admin`
    /// role if authorization is enabled.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or rejects the change.
    pub async fn set_policy(
        &self,
        kind: PolicyKind,
        id: &str,
        definition: Option<&Bytes>,
    ) -> Result<()> {
        self.require_tinykv()?;
        let action = format!("change {kind} {id:?}");
        let parse = |definition: &Bytes| {
            serde_json::from_str::<Value>(&String::from_utf8_lossy(definition)).map_err(|error| {
                let message = format!("cannot {action}: invalid definition: {error}");
                Error::Scheduler { code: Code::InvalidRequest, message }
            })
        };

        let (method, path) = match kind {
            PolicyKind::ResourceGroup => return self.set_resource_group(id, definition).await,
            PolicyKind::PlacementRules => {
                let bundle = match definition {
                    Some(bundle) => parse(bundle)?,
                    None => self.initial_rule_bundle(id).await?,
                };
                (Method::Post(json!([bundle])), format!("{RULE_BUNDLES}?partial=true"))
            }
            PolicyKind::LabelRule => {
                let body = match definition {
                    Some(rule) => json!({ "sets": [parse(rule)?] }),
                    None => json!({ "deletes": [id] }),
                };
                (Method::Patch(body), LABEL_RULES.to_owned())
            }
        };

        self.admin().request(method, &path).await.map_err(|error| error.during(&action))?;
        Ok(())
    }

    /// Returns the bundle that resets the rule group `id`.
    #[doc(hidden)]
    pub async fn initial_rule_bundle(&self, id: &str) -> Result<Value> {
        if id != DEFAULT_RULE_GROUP {
            return Ok(json!({ "group_id": id }));
        }
        let cluster: Value = self.admin().get("/pd/api/v1/cluster").await?;
        Ok(default_bundle(&cluster["max_peer_count"]))
    }

    /// Fetches a JSON list. Like PD, the scheduler may respond with null for an empty one.
    async fn get_list(&self, path: &str) -> Result<Vec<Value>> {
        let list: Option<Vec<Value>> = self.admin().get(path).await?;
        Ok(list.unwrap_or_default())
    }

    fn add_resource_groups<'a>(&'a self, policies: &'a mut Policies) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut request = RangeRequest {
                key: RESOURCE_GROUPS.into(),
                range_end: prefix_end(RESOURCE_GROUPS.as_bytes()).into(),
                limit: GROUPS_PER_PAGE,
                ..RangeRequest::default()
            };
            loop {
                let read = |channel| {
                    let request = request.clone();
                    async move { KvClient::new(channel).range(request).await }
                };
                let page = self.inner.scheduler.call_with_failover(read).await?;

                for pair in page.kvs {
                    request.key = successor(&pair.key);
                    let key = str::from_utf8(&pair.key).unwrap_or_default();
                    if let Some(id) = key.strip_prefix(RESOURCE_GROUPS) {
                        policies.insert((PolicyKind::ResourceGroup, id.to_owned()), pair.value);
                    }
                }
                if !page.more {
                    return Ok(());
                }
            }
        })
    }

    fn set_resource_group<'a>(
        &'a self,
        id: &'a str,
        definition: Option<&'a Bytes>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let write = |channel| async move {
                let key = Bytes::from(format!("{RESOURCE_GROUPS}{id}"));
                let mut etcd = KvClient::new(channel);
                if let Some(value) = definition.cloned() {
                    etcd.put(PutRequest { key, value, ..PutRequest::default() }).await?;
                } else {
                    etcd.delete_range(DeleteRangeRequest { key, ..Default::default() }).await?;
                }
                Ok(tonic::Response::new(()))
            };
            self.inner.scheduler.call_with_failover(write).await
        })
    }
}

/// Removes the cluster's location settings from a bundle. Returns `None` if the rest of the bundle
/// only shows `max-replicas`.
fn without_settings(mut bundle: Value) -> Option<Value> {
    if bundle["group_id"] == DEFAULT_RULE_GROUP {
        let rules = bundle["rules"].as_array_mut()?.iter_mut();
        for rule in rules.filter(|rule| rule["id"] == "default").filter_map(Value::as_object_mut) {
            rule.retain(|field, _| field != "location_labels" && field != "isolation_level");
        }
    }
    (bundle != default_bundle(&bundle["rules"][0]["count"])).then_some(bundle)
}

/// Returns the group `pd` of a cluster that has never changed it.
fn default_bundle(replicas: &Value) -> Value {
    json!({
        "group_id": DEFAULT_RULE_GROUP, "group_index": 0, "group_override": false,
        "rules": [{
            "group_id": DEFAULT_RULE_GROUP, "id": "default", "index": 0, "override": false,
            "start_key": "", "end_key": "", "role": "voter", "is_witness": false, "count": replicas,
        }],
    })
}
