//! surrealdb-tikv-client runs transactions in API V1, until standard input ends: on an encrypted
//! cluster, and on one whose schedulers are killed. With `--bank`, it transfers money between
//! accounts instead.
//!
//! Usage: surrealdb [--bank] SCHEDULER_HOST:PORT[,...] [AUTHORITY CERTIFICATE KEY]

use std::{
    io::{stdin, Read},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use tikv_client::{
    CheckLevel, Config, Error, Result, Transaction, TransactionClient, TransactionOptions,
};

const ACCOUNTS: usize = 40;
const BALANCE: i64 = 1000;
const WORKERS: usize = 4;

/// The number of transfers between two progress lines.
const PROGRESS_INTERVAL: u64 = 20;

static ENDED: AtomicBool = AtomicBool::new(false);
static TRANSFERS: AtomicU64 = AtomicU64::new(0);

/// Transactions of both kinds read what the last one has written.
async fn round(client: &TransactionClient, number: u64) -> Result<()> {
    let name = "name".to_owned();
let value = number.to_string();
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

fn account(number: usize) -> String {
    format!("account-{number:03}")
}

/// Returns whether the error is a write conflict, which the application has to retry.
fn is_conflict(error: &Error) -> bool {
    match error {
        Error::KeyError(error) => error.conflict.is_some(),
        Error::PessimisticLockError { inner, .. } => is_conflict(inner),
        Error::ExtractedErrors(errors) | Error::MultipleKeyErrors(errors) => {
            errors.iter().all(is_conflict)
        }
        _ => false,
    }
}

/// Applies the changes to the accounts, which must have the given balances, and commits.
async fn transfer(
    txn: &mut Transaction,
    changes: [(usize, i64); 2],
    balances: &[i64],
) -> Result<()> {
    for (number, change) in changes {
        let expected = balances[number].to_string().into_bytes();
        assert_eq!(txn.get(account(number)).await?, Some(expected), "account {number}");
        txn.put(account(number), (balances[number] + change).to_string()).await?;
    }
    txn.commit().await.map(drop)
}

/// Makes transfers until standard input ends, and returns the balances. Each worker owns every
/// fourth account, so it uses all regions and knows what each read must return.
async fn work(client: TransactionClient, worker: usize) -> Result<Vec<i64>> {
    let mut balances = vec![BALANCE; ACCOUNTS];
    let mut step = 0;
    while !ENDED.load(Ordering::Relaxed) {
        step += 1;
        let from = (worker + WORKERS * step) % ACCOUNTS;
        let to = (from + WORKERS * (1 + step % (ACCOUNTS / WORKERS - 1))) % ACCOUNTS;
        let amount = 1 + step as i64 % 19;
        let options = match worker % 2 {
            0 => TransactionOptions::new_optimistic(),
            _ => TransactionOptions::new_pessimistic(),
        };
        let mut txn = client.begin_with_options(options.drop_check(CheckLevel::None)).await?;
        match transfer(&mut txn, [(from, -amount), (to, amount)], &balances).await {
            Ok(()) => {}
            // A transfer may encounter the locks of the worker's previous transfer.
            Err(error) if is_conflict(&error) => {
                txn.rollback().await?;
                continue;
            }
            Err(error) => return Err(error),
        }
        balances[from] -= amount;
        balances[to] += amount;
        let made = 1 + TRANSFERS.fetch_add(1, Ordering::Relaxed);
        if made % PROGRESS_INTERVAL == 0 {
            println!("{made} transfers");
        }
    }
    Ok(balances)
}

/// Opens the accounts, runs the workers, and compares a scan with the workers' balances.
async fn bank(client: &TransactionClient) -> Result<()> {
    let mut txn = client.begin_optimistic().await?;
    for number in 0..ACCOUNTS {
        txn.put(account(number), BALANCE.to_string()).await?;
    }
    txn.commit().await?;
    let workers = (0..WORKERS).map(|worker| work(client.clone(), worker));
    let balances = futures::future::try_join_all(workers).await?;
    let now = client.current_timestamp().await?;
    let mut snapshot = client.snapshot(now, TransactionOptions::new_optimistic());
    let pairs = snapshot.scan(account(0)..account(ACCOUNTS), 2 * ACCOUNTS as u32).await?;
    let found: Vec<_> = pairs.map(|pair| String::from_utf8(pair.1).expect("a number")).collect();
    let expected = (0..ACCOUNTS).map(|number| balances[number % WORKERS][number].to_string());
    assert_eq!(found, Vec::from_iter(expected));
    println!("{} checks passed", TRANSFERS.load(Ordering::Relaxed) + ACCOUNTS as u64);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1).peekable();
    let is_bank = arguments.next_if_eq("--bank").is_some();
    let arguments: Vec<String> = arguments.collect();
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
    if is_bank {
        return bank(&client).await;
    }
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
