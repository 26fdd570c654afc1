//! surrealdb-tikv-client runs transactions in API V1, until standard input ends: on an encrypted
//! cluster, and on one whose schedulers are killed.
//!
//! Usage: surrealdb SCHEDULER_HOST:PORT[,...] [AUTHORITY CERTIFICATE KEY]

use std::{
    io::{Read, stdin},
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use tikv_client::{Config, Result, TransactionClient};

static ENDED: AtomicBool = AtomicBool::new(false);

/// Transactions of both kinds read what the last one has written.
async fn round(client: &TransactionClient, number: u64) -> Result<()> {
    let (name, value) = ("name".to_owned(), number.to_string());
    let mut first = client.begin_optimistic().await?;
    first.put(name.clone(), value.clone()).await?;
    first.commit().await?;
    let mut second = client.begin_pessimistic().await?;
    assert_eq!(second.get_for_update(name.clone()).await?, Some(value.into_bytes()));
    second.put(name.clone(), "second").await?;
    second.commit().await?;
    let mut third = client.begin_optimistic().await?;
    assert_eq!(third.get(name).await?, Some(b"second".to_vec()));
    third.rollback().await
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (endpoints, config) = match &arguments[..] {
        [endpoints] => (endpoints, Config::default()),
        [endpoints, authority, certificate, key] => {
            (endpoints, Config::default().with_security(authority, certificate, key))
        }
        _ => panic!("takes addresses, and maybe three files, not {arguments:?}"),
    };
    thread::spawn(|| {
        let _ = stdin().read_to_end(&mut Vec::new());
        ENDED.store(true, Ordering::Relaxed);
    });
    let client = TransactionClient::new_with_config(endpoints.split(',').collect(), config).await?;
    let mut rounds = 0;
    while rounds == 0 || !ENDED.load(Ordering::Relaxed) {
        rounds += 1;
        round(&client, rounds).await?;
        if rounds == 1 {
            println!("ok transactions of both kinds");
        }
    }
    println!("{rounds} checks passed");
    Ok(())
}
