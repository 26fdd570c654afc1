//! Excludes unused methods from code generation, along with the messages that only those methods
//! use.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::{DescriptorProto, FileDescriptorSet, SourceCodeInfo};

/// Field numbers from descriptor.proto. Each comment is attached to its item by a path made of
/// these numbers.
const MESSAGES: i32 = 4;
const SERVICES: i32 = 6;
const METHODS: i32 = 2;

/// Methods that tinykv neither serves nor calls. Servers respond to them with UNIMPLEMENTED, as for
/// any unknown path. To implement a method, first remove it from this list.
const UNUSED: &[&str] = &[
    "keyspacepb.Keyspace/LookupKeyspace",
    "keyspacepb.Namespace/CreateNamespace",
    "keyspacepb.Namespace/LoadNamespace",
    "keyspacepb.Namespace/GetAllNamespaces",
    "keyspacepb.Namespace/UpdateNamespaceState",
    "meta_storagepb.MetaStorage/Put",
    "meta_storagepb.MetaStorage/Delete",
    "pdpb.PD/GetDCLocationInfo",
    "pdpb.PD/ReportBuckets",
    "pdpb.PD/SyncRegions",
    "pdpb.PD/WatchGCSafePointV2",
    "pdpb.PD/UpdateGCSafePointV2",
    "pdpb.PD/GetAllGCSafePointV2",
    "pdpb.PD/WatchGlobalConfig",
    "tikvpb.Tikv/KvImport",
    "tikvpb.Tikv/CoprocessorStream",
    "tikvpb.Tikv/BatchCoprocessor",
    "tikvpb.Tikv/DelegateCoprocessor",
    "tikvpb.Tikv/GetEstimateTiCICount",
    "tikvpb.Tikv/ReadIndex",
    "tikvpb.Tikv/CheckLeader",
    "tikvpb.Tikv/RegisterLockObserver",
    "tikvpb.Tikv/CheckLockObserver",
    "tikvpb.Tikv/RemoveLockObserver",
    "tikvpb.Tikv/GetLockWaitHistory",
    "tikvpb.Tikv/Compact",
    "tikvpb.Tikv/GetTiFlashSystemTable",
];

/// Removes the [`UNUSED`] methods from `files`, along with the messages that no other method uses.
pub(crate) fn remove(files: &mut FileDescriptorSet) {
    // Remove the unused methods, and collect the message types of all methods.
    let mut removed = Vec::new();
    let mut kept = Vec::new();
    let mut dependencies = Dependencies::default();
    for file in &mut files.file {
        let package = file.package().to_owned();
        let comments = &mut file.source_code_info;
        for (at, service) in (0..).zip(&mut file.service) {
            let name = format!("{package}.{}", service.name());
            retain(&mut service.method, &[SERVICES, at, METHODS], comments, |method| {
                let is_unused = UNUSED.contains(&format!("{name}/{}", method.name()).as_str());
                let types = if is_unused { &mut removed } else { &mut kept };
                types.extend([method.input_type().to_owned(), method.output_type().to_owned()]);
                !is_unused
            });
        }

        for message in &file.message_type {
            dependencies.add(&format!(".{package}"), message);
        }
    }

    // Remove the messages that only the removed methods need.
    let removed = dependencies.closure(removed);
    kept.extend(dependencies.0.keys().filter(|name| !removed.contains(*name)).cloned());
    let kept = dependencies.closure(kept);

    for file in &mut files.file {
        let package = file.package().to_owned();
        let is_kept =
            |message: &DescriptorProto| kept.contains(&format!(".{package}.{}", message.name()));
        retain(&mut file.message_type, &[MESSAGES], &mut file.source_code_info, is_kept);
    }
}

/// Retains the items for which `is_kept` returns true, and updates `comments` to match. A comment
/// identifies its item by `path` plus the item's index. Comments of retained items are therefore
/// renumbered, and comments of removed items are dropped.
fn retain<T>(
    items: &mut Vec<T>,
    path: &[i32],
    comments: &mut Option<SourceCodeInfo>,
    mut is_kept: impl FnMut(&T) -> bool,
) {
    let mut new_indexes = Vec::new();
    let mut next = 0..;
    items.retain(|item| {
        let is_kept = is_kept(item);
        new_indexes.push(if is_kept { next.next() } else { None });
        is_kept
    });

    // A comment refers to its item by index, so renumber the comments too.
    let Some(comments) = comments else { return };
    comments.location.retain_mut(|location| {
        let Some([old, ..]) = location.path.strip_prefix(path) else { return true };
        let Some(new) = new_indexes[*old as usize] else { return false };
        location.path[path.len()] = new;
        true
    });
}

/// Maps each message to the types that its generated code depends on.
#[derive(Default)]
struct Dependencies(BTreeMap<String, Vec<String>>);

impl Dependencies {
    fn add(&mut self, parent: &str, message: &DescriptorProto) {
        let name = format!("{parent}.{}", message.name());
        let mut dependencies: Vec<_> =
            message.field.iter().map(|field| field.type_name().to_owned()).collect();
        // A nested message and its parent are kept or removed together.
        dependencies.push(parent.to_owned());
        for nested in &message.nested_type {
            dependencies.push(format!("{name}.{}", nested.name()));
            self.add(&name, nested);
        }
        self.0.insert(name, dependencies);
    }

    /// Returns the messages in `types` and their transitive dependencies.
    fn closure(&self, mut types: Vec<String>) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        while let Some(name) = types.pop() {
            if let Some(dependencies) = self.0.get(&name)
                && found.insert(name)
            {
                types.extend_from_slice(dependencies);
            }
        }
        found
    }
}
