//! The permissions that a Redis user needs, the errors when they are missing, and servers that may lose records.

use super::*;

const SEEN: Duration = Duration::from_secs(10);
/// The permissions that `docs/reference/redis.md` lists as necessary.
pub(super) const PERMISSIONS: &str = "~test:* +eval +evalsha +get +set +del +exists +expire +pttl +hget \
                                      +hgetall +hlen +hscan +hset +hdel +zadd +zrangebyscore +zrem";

/// A server whose user `gate` has these permissions, and a store that uses it.
async fn as_user(permissions: &str) -> StoreFixture {
    as_user_with_database(0, permissions).await
}

/// A server whose user `gate` has these permissions, and a store that uses this database of it.
async fn as_user_with_database(database: u32, permissions: &str) -> StoreFixture {
    let redis = RedisServer::start().await.expect("redis-server");
    let mut connection = redis.connection().await.expect("connected");
    set_user(&mut connection, &format!("reset on >word {permissions}")).await;
    let port = redis.port();
    StoreFixture::redis_in(database, "gate:word@", redis, port)
}

async fn set_user(connection: &mut redis::aio::MultiplexedConnection, rules: &str) {
    let mut command = redis::cmd("ACL");
    command.arg("SETUSER").arg("gate").arg(rules.split(' ').collect::<Vec<_>>());
    command.query_async::<()>(connection).await.expect("the rules are right");
}

/// The error with which Redis refuses the store.
async fn refusal(s: &StoreFixture) -> String {
    eventually(SEEN, "the store refuses", async || {
        let charge = s.charge(1, 5, 1, 10);
        match s.store.apply(&StoreCommand::new(vec![charge])).await {
            Err(error) if error.kind == StoreFailure::Refused => Ok(error.to_string()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

#[tokio::test]
async fn the_documented_permissions_are_enough() {
    let s = as_user(PERMISSIONS).await;
    s.until_reachable().await;
    assert!(admitted(&s.outcome(vec![Operation { quantity: 10, ..s.charge(1, 5, 7, 10) }]).await));
    assert!(admitted(&s.outcome(vec![s.used_elsewhere(1, 3)]).await));
    assert_eq!((s.used(1, 5).await, s.swept().await.0.len()), (10, 1));
    let secret = tidegate_core::ids::Secret([1; 16]);
    assert!(s.store.agree_on_secret(secret).await.expect("agreed") == secret);
}

#[tokio::test]
async fn another_database_must_exist_and_needs_the_permission_to_select_it() {
    let s = as_user_with_database(3, &format!("{PERMISSIONS} +select")).await;
    s.until_reachable().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
    assert_eq!(s.used(1, 5).await, 7);
    let redis = s.redis.as_ref().expect("a server");
    let here: i64 = redis.command(&["DBSIZE"]).await.expect("answered");
    assert_eq!(here, 0, "nothing of it is in database 0");
    let s = as_user_with_database(4_711, &format!("{PERMISSIONS} +select")).await;
    let error = refusal(&s).await;
    assert!(error.contains("database 4711 of `store.url` cannot be selected"), "{error}");
}

#[tokio::test]
async fn every_missing_permission_is_named_when_connecting() {
    for permission in PERMISSIONS.split(' ').skip(1) {
        let s = as_user(&format!("{PERMISSIONS} {}", permission.replace('+', "-"))).await;
        let error = refusal(&s).await;
        let named: Vec<_> = error.split([' ', ':']).filter(|word| word.starts_with('+')).collect();
        let is_script = permission.starts_with("+eval");
        let expected = if is_script { vec!["+eval", "+evalsha"] } else { vec![permission] };
        assert!(named == expected && error.contains("ACL SETUSER"), "{permission}: {error}");
        assert!(!s.store.is_reachable());
    }
    let s = as_user_with_database(1, PERMISSIONS).await;
    let error = refusal(&s).await;
    assert!(error.contains("lacks the permissions +select: grant them"), "{error}");
    let error = refusal(&as_user(&format!("{PERMISSIONS} -get -zadd")).await).await;
    assert!(error.contains("lacks the permissions +get, +zadd: grant them"), "{error}");
    let s = as_user(&PERMISSIONS.replace("~test:*", "~other:*")).await;
    let error = refusal(&s).await;
    assert!(error.contains("on keys ~test:*"), "{error}");
}

#[tokio::test]
async fn a_permission_that_is_revoked_while_connected_is_named() {
    let s = as_user(PERMISSIONS).await;
    s.until_reachable().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
    let mut connection = s.connection().await;
    set_user(&mut connection, "-hset").await;
    let error = refusal(&s).await;
    assert!(error.contains("lacks a permission") || error.contains("+hset"), "{error}");
    set_user(&mut connection, "-hget").await;
    eventually(SEEN, "the missing permissions are named", async || {
        let error = refusal(&s).await;
        ensure(error.contains("+hget, +hset"), || error)
    })
    .await;
    set_user(&mut connection, "+hget +hset").await;
    s.until_reachable().await;
    assert_eq!(s.used(1, 5).await, 7);
}

#[tokio::test]
async fn a_wrong_password_is_reported() {
    let redis = RedisServer::start().await.expect("redis-server");
    let mut connection = redis.connection().await.expect("connected");
    set_user(&mut connection, "reset on >other").await;
    let port = redis.port();
    let s = StoreFixture::redis_as("gate:word@", redis, port);
    let error = refusal(&s).await;
    assert!(error.to_lowercase().contains("password"), "{error}");
    assert!(!error.contains("word@"), "{error}");
}

#[tokio::test]
async fn a_server_that_may_evict_is_noticed_and_one_that_may_not_is_not() {
    let redis = RedisServer::start().await.expect("redis-server");
    let mut connection = redis.connection().await.expect("connected");
    let set = ["SET", "maxmemory-policy", "allkeys-lru"];
    redis::cmd("CONFIG").arg(&set).query_async::<()>(&mut connection).await.expect("set");
    assert!(StoreFixture::redis_at(redis).await.store.may_evict());
    assert!(!StoreFixture::redis().await.store.may_evict());
}

/// Strict and bounded limits are unsafe on a server that keeps writing while a replica is promoted.
#[tokio::test]
async fn a_server_that_writes_without_its_replicas_is_unsafe_for_rights() {
    let s = StoreFixture::redis().await;
    assert_eq!(s.store.unsafe_for_rights(), None);
    let port = s.redis.as_ref().expect("a server").port().to_string();
    let replica = RedisServer::start().await.expect("redis-server");
    replica.command::<()>(&["REPLICAOF", "127.0.0.1", &port]).await.expect("done");
    let until_probed = async |expected: Option<UnsafeForRights>| {
        eventually(SEEN, "a probe has found it", async || {
            ensure(s.store.unsafe_for_rights() == expected, || {
                format!("{:?}", s.store.unsafe_for_rights())
            })
        })
        .await;
    };
    until_probed(Some(UnsafeForRights::WritesWithoutReplicas)).await;
    // A replica that is gone may have been promoted behind a cut: the server stays unsafe.
    replica.command::<()>(&["REPLICAOF", "NO", "ONE"]).await.expect("done");
    let server = s.redis.as_ref().expect("a server");
    let until_info_has = async |section: &str, line: &str| {
        eventually(SEEN, line, async || {
            let info =
                server.command::<String>(&["INFO", section]).await.map_err(|e| e.to_string())?;
            ensure(info.contains(line), || info)
        })
        .await;
    };
    until_info_has("replication", "connected_slaves:0").await;
    server.command::<()>(&["CONFIG", "RESETSTAT"]).await.expect("reset");
    // Each probe is a step, after a check of the replicas.
    until_info_has("commandstats", "cmdstat_evalsha:calls=2").await;
    assert_eq!(s.store.unsafe_for_rights(), Some(UnsafeForRights::WritesWithoutReplicas));
    let mut connection = s.connection().await;
    let set = ["SET", "min-replicas-to-write", "1"];
    redis::cmd("CONFIG").arg(&set).query_async::<()>(&mut connection).await.expect("set");
    until_probed(None).await;
}

#[tokio::test]
async fn a_full_server_refuses_writes_and_keeps_its_records() {
    let s = StoreFixture::redis().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
    let mut connection = s.connection().await;
    let set = |value: &'static str| {
        let mut command = redis::cmd("CONFIG");
        command.arg("SET").arg("maxmemory").arg(value);
        command
    };
    set("1").query_async::<()>(&mut connection).await.expect("set");
    let error = refusal(&s).await;
    assert!(error.contains("OOM"), "{error}");
    set("0").query_async::<()>(&mut connection).await.expect("set");
    s.until_reachable().await;
    assert_eq!(s.used(1, 5).await, 7);
}
