/// Returns whether the request is paid, by this attempt or by an earlier one.
async fn pay(txn: &mut Transaction, request_id: &str, amount: u64) -> Result<bool, Error> {
    if txn.get(request_id.to_owned()).await?.is_some() {
        return Ok(true);
    }
    let balance = txn.get("balance").await?.unwrap_or_default();
    let balance: u64 = String::from_utf8_lossy(&balance).parse().unwrap_or(0);
    let Some(rest) = balance.checked_sub(amount) else { return Ok(false) };

    txn.put(request_id.to_owned(), "").await?;
    txn.put("balance", rest.to_string()).await?;
    Ok(true)
}
