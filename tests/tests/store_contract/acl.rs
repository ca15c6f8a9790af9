//! The permissions that a Redis user needs, the errors when they are missing, and servers that may lose records.

use tidegate_core::store::{Idempotency, RequestId};

use super::*;

const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The permissions that `docs/reference/redis.md` lists as necessary.
pub(super) const PERMISSIONS: &str = "~test:* +eval +evalsha +get +set +del +exists +expire +persist +pttl +hget \
                                      +hgetall +hlen +hscan +hset +hdel +zadd +zrangebyscore +zrem";

/// A server whose user `gate` has these permissions, and a store that uses it.
async fn as_user(permissions: &str) -> StoreFixture {
    as_user_with_database(0, permissions).await
}

/// Like [`as_user`], but connects the store to `database`.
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

/// Waits for Redis to reject the store's calls and returns the error.
async fn rejection(s: &StoreFixture) -> String {
    eventually(DETECTION_TIMEOUT, "the store refuses", async || {
        let charge = s.charge(1, 5, 1, 10);
        match s.store.apply(&StoreCommand::new(vec![charge])).await {
            Err(error) if error.kind == StoreFailure::Rejected => Ok(error.to_string()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

#[tokio::test]
async fn the_documented_permissions_are_enough() {
    let s = as_user(PERMISSIONS).await;
    s.until_reachable().await;
    assert!(admitted(&s.outcome(vec![Operation { quota: 10, ..s.charge(1, 5, 7, 10) }]).await));
    assert!(admitted(&s.outcome(vec![s.used_elsewhere(1, 3)]).await));
    assert_eq!((s.used(1, 5).await, s.scan_all().await.0.len()), (10, 1));
}

#[tokio::test]
async fn non_default_database_must_exist_and_be_selectable() {
    let s = as_user_with_database(3, &format!("{PERMISSIONS} +select")).await;
    s.until_reachable().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
    assert_eq!(s.used(1, 5).await, 7);
    let redis = s.redis.as_ref().expect("a server");
    let here: i64 = redis.command(&["DBSIZE"]).await.expect("answered");
    assert_eq!(here, 0, "nothing of it is in database 0");
    let s = as_user_with_database(4_711, &format!("{PERMISSIONS} +select")).await;
    let error = rejection(&s).await;
    assert!(error.contains("database 4711 of `store.url` cannot be selected"), "{error}");
}

#[tokio::test]
async fn every_missing_permission_is_named_when_connecting() {
    for permission in PERMISSIONS.split(' ').skip(1) {
        let s = as_user(&format!("{PERMISSIONS} {}", permission.replace('+', "-"))).await;
        let error = rejection(&s).await;
        let named: Vec<_> = error.split([' ', ':']).filter(|word| word.starts_with('+')).collect();
        let is_script = permission.starts_with("+eval");
        let expected = if is_script { vec!["+eval", "+evalsha"] } else { vec![permission] };
        assert!(named == expected && error.contains("ACL SETUSER"), "{permission}: {error}");
        assert!(!s.store.is_reachable());
    }
    let s = as_user_with_database(1, PERMISSIONS).await;
    let error = rejection(&s).await;
    assert!(error.contains("lacks the permissions +select: grant them"), "{error}");
    let error = rejection(&as_user(&format!("{PERMISSIONS} -get -zadd")).await).await;
    assert!(error.contains("lacks the permissions +get, +zadd: grant them"), "{error}");
    let s = as_user(&PERMISSIONS.replace("~test:*", "~other:*")).await;
    let error = rejection(&s).await;
    assert!(error.contains("on keys ~test:*"), "{error}");
}

#[tokio::test]
async fn a_permission_that_is_revoked_while_connected_is_named() {
    let s = as_user(PERMISSIONS).await;
    s.until_reachable().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
    let mut connection = s.connection().await;
    set_user(&mut connection, "-hset").await;
    let error = rejection(&s).await;
    assert!(error.contains("lacks a permission") || error.contains("+hset"), "{error}");
    set_user(&mut connection, "-hget").await;
    eventually(DETECTION_TIMEOUT, "the missing permissions are named", async || {
        let error = rejection(&s).await;
        ensure(error.contains("+hget, +hset"), || error)
    })
    .await;
    set_user(&mut connection, "+hget +hset").await;
    s.until_reachable().await;
    assert_eq!(s.used(1, 5).await, 7);
}

#[tokio::test]
async fn a_command_that_loses_a_permission_is_applied_in_full_or_not_at_all() {
    let kinds = [OpKind::Charge { cost: 7, hold: None }, OpKind::Report { cost: 7 }];
    for permission in PERMISSIONS.split(' ').skip(3) {
        for op_kind in kinds {
            let s = as_user(PERMISSIONS).await;
            s.until_reachable().await;
            let mut connection = s.connection().await;
            set_user(&mut connection, &permission.replace('+', "-")).await;

            let operations = [1, 2].map(|id| Operation { op_kind, ..s.charge(id, 5, 7, 10) });
            let idempotency = Some(Idempotency {
                id: RequestId([7, 1]),
                fingerprint: 1,
                nonce: 2,
                ttl: Micros::from_secs(60),
                denials: false,
            });
            let command = StoreCommand { idempotency, ..StoreCommand::new(operations.into()) };
            let result = s.store.apply(&command).await;
            assert!(result.as_ref().err().is_none_or(|error| error.kind.was_not_applied()));
            if ["+set", "+expire"].contains(&permission) {
                // The charge stands, and the store is not used again until it has the permission.
                assert!(result.is_ok(), "{permission}: {result:?}");
                eventually(DETECTION_TIMEOUT, "the permission is named", async || {
                    let error = s.store.apply(&StoreCommand::default()).await.err();
                    let error = error.map(|error| error.to_string()).unwrap_or_default();
                    ensure(error.contains(permission), || error)
                })
                .await;
            }

            set_user(&mut connection, permission).await;
            // The node may have to reconnect first.
            let peeks =
                [1, 2].map(|id| Operation { op_kind: OpKind::Peek, ..s.charge(id, 5, 1, 0) });
            let peeks = StoreCommand::new(peeks.into());
            let used: Vec<_> =
                eventually(DETECTION_TIMEOUT, "the store is back", async || {
                    match s.store.apply(&peeks).await {
                        Ok(StoreReply::Done { operations, .. }) => {
                            Ok(operations.iter().map(|reply| reply.counts.used).collect())
                        }
                        other => Err(format!("{other:?}")),
                    }
                })
                .await;
            let charged = if result.is_ok() { 7 } else { 0 };
            assert_eq!(used, [charged; 2], "{permission} {op_kind:?}: {result:?}");
        }
    }
}

#[tokio::test]
async fn a_wrong_password_is_reported() {
    let redis = RedisServer::start().await.expect("redis-server");
    let mut connection = redis.connection().await.expect("connected");
    set_user(&mut connection, "reset on >other").await;
    let port = redis.port();
    let s = StoreFixture::redis_as("gate:word@", redis, port);
    let error = rejection(&s).await;
    assert!(error.to_lowercase().contains("password"), "{error}");
    assert!(!error.contains("word@"), "{error}");
}

#[tokio::test]
async fn risky_settings_only_cause_warnings() {
    use StoreWarning::{Eviction, NoPersistence, ReadOnlyAfterFailover};
    let s = StoreFixture::redis().await;
    let before = s.change(ShardChange::FinishRecovery).await;
    assert_eq!(s.store.warnings(), [NoPersistence]);

    for (name, value) in [
        ("appendonly", "yes"),
        ("maxmemory-policy", "volatile-lru"),
        ("min-replicas-to-write", "1"),
    ] {
        epochs::run::<()>(&s, &["CONFIG", "SET", name, value]).await;
    }
    eventually(DETECTION_TIMEOUT, "a probe reads the settings", async || {
        let warnings = s.store.warnings();
        ensure(warnings == [Eviction, ReadOnlyAfterFailover], || format!("{warnings:?}"))
    })
    .await;

    let after = s.change(ShardChange::Read).await;
    assert_eq!((after.epoch, after.state), (before.epoch, before.state));
    assert_eq!(StoreFixture::restricted().await.store.warnings(), [StoreWarning::SettingsUnknown]);
}

#[tokio::test]
async fn full_server_rejects_writes_and_keeps_records() {
    let s = StoreFixture::redis().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
    let mut connection = s.connection().await;
    let set = |value: &'static str| {
        let mut command = redis::cmd("CONFIG");
        command.arg("SET").arg("maxmemory").arg(value);
        command
    };
    set("1").query_async::<()>(&mut connection).await.expect("set");
    let error = rejection(&s).await;
    assert!(error.contains("OOM"), "{error}");

    // Overrides are the exception, since a block is what stops a flood.
    let catalog = s.store.catalog();
    assert!(catalog.swap_override_page(3, 0, 7, b"page".to_vec()).await.expect("it is stored"));
    assert_eq!(catalog.override_page(3).await.expect("it is read"), (7, b"page".to_vec()));

    set("0").query_async::<()>(&mut connection).await.expect("set");
    s.until_reachable().await;
    assert_eq!(s.used(1, 5).await, 7);
}
