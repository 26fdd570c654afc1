//! Uses tinykv as an embedded database: single writes, a batch, iterators, a snapshot, a
//! transaction and a backup.
//!
//! Run it with `cargo run -p tinykv --example embedded_db`. It also needs the tempfile crate.

use tinykv::{Bytes, Db};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let db = Db::open(dir.path())?;

    // A write is durable when it returns.
    db.put("user/ada", "London")?;

    // A batch takes effect as a whole, even if the process is killed.
    let mut batch = db.batch();
    batch.put("user/alan", "Wilmslow")?;
    batch.put("user/grace", "Arlington")?;
    batch.commit()?;

    // A snapshot does not see later writes.
    let before = db.snapshot()?;

    // The closure runs again if a concurrent write changes what it has read.
    db.transaction(|txn| {
        if let Some(city) = txn.get("user/alan")? {
            txn.delete("user/alan")?;
            txn.put("user/turing", city)?;
        }
        Ok(())
    })?;

    print("before the rename", before.prefix("user/")?)?;
    print("after the rename", db.prefix("user/")?)?;
    print("the last two, backwards", db.range("user/a"..)?.rev().take(2))?;

    // A backup is a database of its own.
    let backup = tempfile::tempdir()?;
    db.backup(&backup)?;
    db.close()?;

    let db = Db::open(&backup)?;
    assert_eq!(db.get("user/turing")?, Some("Wilmslow".into()));
    println!("the backup has {} users in {} bytes", db.count(..)?, db.disk_usage()?);
    Ok(())
}

fn print(
    title: &str,
    pairs: impl Iterator<Item = tinykv::Result<(Bytes, Bytes)>>,
) -> tinykv::Result<()> {
    println!("{title}:");
    for pair in pairs {
        let (key, value) = pair?;
        println!("  {} = {}", key.escape_ascii(), value.escape_ascii());
    }
    Ok(())
}
