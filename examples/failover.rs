//! Breaks a cluster in several ways, and checks after each fault that no acknowledged write is
//! lost.
//!
//! Run it with `cargo run -p tinykv --example failover`. In your own project, it needs the crates
//! `tinykv`, with the feature `lsm`, and `tokio`.

use std::error::Error;

use tinykv::{Cluster, TxnClient};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let cluster = Cluster::builder().stores(3).schedulers(3).start().await?;
    let faults = cluster.faults();
    // Any TiKV client works here. Give it `cluster.endpoints()` as its PD endpoints.
    let kv = cluster.client().await?.txn();
    kv.put("counter", "0").await?;

    let leader = cluster.leader_of("counter").await?;
    faults.crash(leader).await?;
    println!("crashed {leader}; {} took over", cluster.leader_of("counter").await?);
    increment(&kv, 0).await?;
    faults.restart(leader).await?;

    faults.transfer_leader("counter", leader).await?;
    println!("restarted {leader} and made it the leader again");
    increment(&kv, 1).await?;

    faults.isolate(leader).await?;
    println!("isolated {leader}; {} took over", cluster.leader_of("counter").await?);
    increment(&kv, 2).await?;
    faults.heal().await?;

    let scheduler = cluster.scheduler_leader().await?;
    faults.crash(scheduler).await?;
    println!("crashed {scheduler}; {} took over", cluster.scheduler_leader().await?);
    faults.split("counter").await?;
    println!("split off region {}", cluster.region_of("counter").await?.id);
    increment(&kv, 3).await?;

    faults.recover().await?;
    println!("all nodes are running, and no write was lost");
    Ok(cluster.shutdown().await?)
}

/// Checks that the counter has the value `expected`, and increments the counter.
async fn increment(kv: &TxnClient, expected: u32) -> Result<(), Box<dyn Error>> {
    assert_eq!(kv.get("counter").await?, Some(expected.to_string().into()));
    kv.put("counter", (expected + 1).to_string()).await?;
    Ok(())
}
