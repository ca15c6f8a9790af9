//! Reads the records of a server by pages, for the sweep and for vouching. A page is one step of `SCAN`.

use redis::{FromRedisValue as _, Value};
use tidegate_core::{
    ids::Key,
    store::{CallerBucket, RecordPage},
};

use super::{StoreError, record::read_record, roster::Markers};

/// Reads a page from the server that has a bucket: the records of any limit whose keys match `pattern`.
///
/// A record with many holds or a long log has only the hold that ends first, and the latest use.
pub(super) async fn scan(
    store: &impl Markers,
    bucket: CallerBucket,
    pattern: &[u8],
    cursor: u64,
) -> Result<RecordPage, StoreError> {
    let (cursor, count) = (cursor.to_string(), RecordPage::KEYS.to_string());
    let reply = store.run(bucket, &[b"page", cursor.as_bytes(), pattern, count.as_bytes()]).await?;
    let unreadable = || StoreError::unreadable("an invalid page of records".into());
    let Value::Array(parts) = reply else { return Err(unreadable()) };
    let (next, found) = parts.split_first().ok_or_else(unreadable)?;
    let next = u64::from_redis_value_ref(next).map_err(|_| unreadable())?;
    let mut records = Vec::with_capacity(found.len() / 2);
    for pair in found.chunks(2) {
        let [Value::BulkString(name), Value::BulkString(bytes)] = pair else {
            return Err(unreadable());
        };
        // Other keys may hold anything, and must not stop the scan.
        if let Some((limit, record)) = read_record(bytes)
            && let Some(caller) = store.names().caller_of(name, limit)
        {
            records.push((Key { caller, limit }, record));
        }
    }
    Ok(RecordPage { records, next: (next > 0).then_some(next) })
}

/// Reads a page of the records under global limits, from the server that has a bucket.
pub(super) async fn read_page(
    store: &impl Markers,
    bucket: CallerBucket,
    cursor: u64,
) -> Result<RecordPage, StoreError> {
    let mut page = scan(store, bucket, &store.names().records(None), cursor).await?;
    page.records.retain(|(_, record)| record.quantity > 0);
    Ok(page)
}
