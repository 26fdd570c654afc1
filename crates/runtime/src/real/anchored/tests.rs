//! Moves, deletes and takes over a locked directory.

use super::*;

/// A locked directory `data/node` that holds the file `sub/file`.
struct Node {
    fs: AnchoredFs,
    data: PathBuf,
    file: PathBuf,
    _lock: FileLock,
}

impl Node {
    fn start(parent: &Path, contents: &[u8]) -> Node {
        let fs = AnchoredFs::default();
        let data = parent.join("data");
        let file = data.join("node/sub/file");
        fs.create_dir_all(&data.join("node")).unwrap();
        let lock = fs.lock(&data.join("node/LOCK")).unwrap().unwrap();
        fs.create_dir_all(&data.join("node/sub")).unwrap();
        fs.replace(&file, contents).unwrap();
        Node { fs, data, file, _lock: lock }
    }

    fn problem(&self) -> String {
        self.fs.find_displaced().iter().map(|(_, error)| error.to_string()).collect()
    }

    fn assert_is_alone(&self, contents: &[u8]) {
        let sub = self.file.parent().unwrap();
        assert_eq!(RealFs.list(sub).unwrap(), [self.file.as_path()]);
        assert_eq!(fs::read(&self.file).unwrap(), contents);
        assert_eq!(self.problem(), "");
    }
}

#[test]
fn moved_node_keeps_to_its_own_directory() {
    for moved in ["data", "data/node"] {
        let dir = tempfile::tempdir().unwrap();
        let old = Node::start(dir.path(), b"old");
        fs::rename(dir.path().join(moved), dir.path().join("moved")).unwrap();
        assert!(old.problem().contains("renamed"), "{}", old.problem());
        assert!(!dir.path().join(moved).exists());

        let new = Node::start(dir.path(), b"new");
        assert_eq!(old.fs.read(&old.file).unwrap().unwrap(), b"old");
        old.fs.remove(&old.file).unwrap();
        old.fs.replace(&old.file, b"newer").unwrap();
        old.fs.create_dir_all(&old.file.with_file_name("dir")).unwrap();
        assert!(old.problem().contains("renamed"), "{}", old.problem());
        new.assert_is_alone(b"new");

        drop(new);
        fs::remove_dir_all(dir.path().join(moved)).unwrap();
        fs::rename(dir.path().join("moved"), dir.path().join(moved)).unwrap();
        assert_eq!(old.problem(), "");
        assert_eq!(fs::read(&old.file).unwrap(), b"newer");
    }
}

#[test]
fn node_changes_nothing_once_a_successor_has_its_name_or_its_lock() {
    for deleted in ["data", "data/node", "data/node/LOCK"] {
        let dir = tempfile::tempdir().unwrap();
        let old = Node::start(dir.path(), b"old");
        let deleted = dir.path().join(deleted);
        fs::remove_dir_all(&deleted).or_else(|_| fs::remove_file(&deleted)).unwrap();

        let new = Node::start(dir.path(), b"new");
        assert_eq!(old.fs.replace(&old.file, b"old").unwrap_err().kind(), ErrorKind::StorageFull);
        old.fs.remove(&old.file).unwrap_err();
        old.fs.rename(&old.file, &old.file.with_file_name("other")).unwrap_err();
        assert_ne!(old.problem(), "");
        new.assert_is_alone(b"new");
    }
}

#[test]
fn deleted_directory_is_created_and_locked_again() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), b"first");
    fs::remove_dir_all(node.data.join("node")).unwrap();

    node.fs.replace(&node.file, b"second").unwrap();
    node.assert_is_alone(b"second");
    assert!(RealFs.lock(&node.data.join("node/LOCK")).unwrap().is_none());
}

#[test]
fn new_data_directory_needs_consent() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), b"first");
    fs::remove_dir_all(&node.data).unwrap();
    fs::create_dir(&node.data).unwrap();
    assert!(node.problem().contains(CONSENT_FILE), "{}", node.problem());
    assert!(RealFs.list(&node.data).unwrap().is_empty());

    fs::write(node.data.join(CONSENT_FILE), "").unwrap();
    node.fs.replace(&node.file, b"second").unwrap();
    node.assert_is_alone(b"second");
}
